//! What the image and the Helm chart tell a server, beyond its ordinary settings.
//!
//! The image cannot give its defaults as ordinary flags, which would override variables, or as
//! variables, which would override a settings file. The chart passes variables and no new flags, so
//! that it also starts the program of an older release.

use std::path::Path;

use kontiki::admin::{Problem, Severity};

use super::ServerSettings;
use super::file::{SettingList, SettingsFile};
use super::flags::ContainerArgs;
use crate::text::bare;
use crate::values::addresses;

/// The longest zone that a node accepts.
const ZONE_BYTES_MAX: usize = 128;

impl ContainerArgs {
    /// Adds the image's defaults to the source with the lowest precedence.
    pub fn with_defaults(&self, mut file: SettingsFile) -> SettingsFile {
        for (name, default) in [
            ("data", &self.default_data),
            ("listen", &self.default_listen),
            ("http", &self.default_http),
        ] {
            if let Some(default) = default
                && file.line(name).is_none_or(|line| bare(&line).is_empty())
            {
                file.values.insert(name, SettingList::Joined(default.clone()));
            }
        }
        file
    }

    pub fn complete(&self, mut settings: ServerSettings) -> ServerSettings {
        self.keep_existing_data(&mut settings);
        if self.default_listen.is_some() && settings.advertise.is_none() {
            settings.advertise = loopback_if_alone(&settings);
        }
        // A socket on [::] also accepts IPv4, but a kernel without IPv6 cannot open one.
        if self.pod_ips.as_ref().is_some_and(|ips| ips.contains(':')) {
            for address in settings.http.iter_mut().chain([&mut settings.listen]) {
                if let Some(port) = address.strip_prefix("0.0.0.0:") {
                    *address = format!("[::]:{port}");
                }
            }
        }
        self.add_zone(&mut settings);
        settings
    }

    /// Images before 0.1.2 used the default directory whatever the settings said, and an upgrade
    /// must not come up empty.
    fn keep_existing_data(&self, settings: &mut ServerSettings) {
        let Some(default) = self.default_data.as_deref().map(Path::new) else { return };
        if settings.data != default && default.join("IDENTITY").exists() {
            let used = default.display();
            let named = settings.data.display();
            let doubt = format!(
                "{used} holds a node, so it is used instead of {named}; stop the container, and \
                 move its files there"
            );
            settings.doubts.push(doubt);
            settings.data = default.to_owned();
        }
    }

    /// Extends the chart's `--zone HOST` to `HOST@ZONE`. A zone that the user has chosen stays as
    /// it is.
    fn add_zone(&self, settings: &mut ServerSettings) {
        let Some(host) = self.pod_host.as_ref().filter(|host| **host == settings.zone) else {
            return;
        };
        let nested = self
            .pod_zone
            .as_ref()
            .filter(|zone| !zone.is_empty())
            .map(|zone| format!("{host}@{zone}"));
        if let Some(nested) = nested.filter(|nested| nested.len() <= ZONE_BYTES_MAX) {
            settings.zone = nested;
        } else if settings.members.len() > 1 {
            settings.problems.push(Problem::new(
                "zone-unknown",
                Severity::Note,
                format!(
                    "the zone of the host {host} is unknown, so one zone may hold a majority of \
                     the replicas"
                ),
                "set the chart's zoneLookup=true, or zoneField=spec.nodeName if all hosts are in \
                 one zone",
            ));
        }
    }
}

/// Returns loopback for a node that listens on all interfaces, unless it has peers on other
/// machines.
fn loopback_if_alone(settings: &ServerSettings) -> Option<String> {
    let mut peers = settings.join.iter().chain(settings.members.iter().map(|(_, address)| address));
    let is_alone = peers.all(|peer| peer.starts_with("127.") || peer.starts_with("localhost:"));
    let port = addresses::port_of(&addresses::on_loopback(
        settings.listen.trim_start_matches("https://"),
    )?)?;
    is_alone.then(|| format!("127.0.0.1:{port}"))
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;
    use crate::encoding::Encoding;
    use crate::settings::ServerArgs;

    const IMAGE: &str =
        "--default-data=/default --default-listen=0.0.0.0:7601 --default-http=0.0.0.0:7611";
    const POD: &str =
        "--data=/data --listen=0.0.0.0:7601 --http=0.0.0.0:7611 --members=a,b,c --pod-host=h1";

    fn load(base: &str, more: &str) -> ServerSettings {
        let line = format!("server {base} {more}");
        let server = ServerArgs::augment_args(clap::Command::new("server"));
        let matches = server.clone().try_get_matches_from(line.split_whitespace()).expect("flags");
        let mut args = ServerArgs::from_arg_matches(&matches).expect("flags");
        args.fill(&server, &matches);
        ServerSettings::load(args, Encoding::Text).expect(&line)
    }

    #[test]
    fn even_a_settings_file_overrides_the_defaults_of_the_image() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("server.toml");
        std::fs::write(&file, "data = '/mine'\nlisten = ':7700'\nhttp = ''").expect("written");
        let settings = load(IMAGE, &format!("--config={}", file.display()));
        assert_eq!(settings.data, Path::new("/mine"));
        assert_eq!(
            (settings.address(), settings.http.as_deref()),
            ("127.0.0.1:7700", Some("0.0.0.0:7611"))
        );
        assert_eq!(load(IMAGE, "").data, Path::new("/default"));
        for reachable in ["--join=other", "--members=a,b,localhost", "--listen=10.0.0.1"] {
            assert_eq!(load(IMAGE, reachable).advertise, None, "{reachable}");
        }
    }

    #[test]
    fn a_node_in_the_default_directory_stays_in_use() {
        let folder = tempfile::tempdir().expect("a folder");
        let image = format!("--default-data={}", folder.path().display());
        assert_eq!(load(&image, "--data=/mine").data, Path::new("/mine"));
        std::fs::write(folder.path().join("IDENTITY"), "").expect("written");
        let settings = load(&image, "--data=/mine");
        assert_eq!((settings.data.as_path(), settings.doubts.len()), (folder.path(), 1));
        assert!(load(&image, "").doubts.is_empty());
    }

    #[test]
    fn a_pod_listens_on_ipv6_only_if_it_has_such_an_address() {
        for (ips, any) in
            [("10.0.0.1", "0.0.0.0"), ("fd00::1", "[::]"), ("10.0.0.1,fd00::1", "[::]")]
        {
            let settings = load(POD, &format!("--pod-ips={ips}"));
            assert_eq!(
                (settings.listen, settings.http),
                (format!("{any}:7601"), Some(format!("{any}:7611")))
            );
        }
    }

    #[test]
    fn a_pod_adds_its_zone_to_its_host_or_reports_that_it_cannot() {
        let too_long = format!("--zone=h1 --pod-zone={}", "z".repeat(126));
        for (flags, zone, problems) in [
            ("--zone=h1 --pod-zone=a", "h1@a", 0),
            ("--zone=h1 --pod-zone=", "h1", 1),
            ("--zone=rack --pod-zone=a", "rack", 0),
            (too_long.as_str(), "h1", 1),
        ] {
            let settings = load(POD, flags);
            assert_eq!(
                (settings.zone.as_str(), settings.problems.len()),
                (zone, problems),
                "{flags}"
            );
        }
    }
}
