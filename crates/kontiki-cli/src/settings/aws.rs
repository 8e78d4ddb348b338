//! Reads the settings for S3 from the variables and files that AWS's own tools use.
//!
//! **Invariant:** no message quotes the value of a variable, or a line of a file.

use std::collections::BTreeMap;
use std::io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
use std::path::{Path, PathBuf};

use kontiki::ErrorKind;
use kontiki_backup::{Location, S3};

use crate::failure::Failure;
use crate::text::{self, bare};
use crate::values::amounts;

/// Returns the value of a variable, unless it is unset or empty.
type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The settings of one profile, by name.
type Profile = BTreeMap<String, String>;

/// Returns the location of an `s3://` URL, with the S3 settings from this process's environment.
pub fn location(url: &str) -> Result<Location, Failure> {
    location_with(url, &|name| std::env::var(name).ok().map(|value| bare(&value).to_owned()).filter(|value| !value.is_empty()))
}

fn location_with(url: &str, variable: Variables<'_>) -> Result<Location, Failure> {
    let profile = profile(variable)?;
    let Some(s3) = credentials(variable, &profile)? else {
        // If the URL is invalid, report that instead of the missing credentials.
        return Err(match S3::new().location(url) {
            Err(error) if error.kind() == ErrorKind::Invalid => error.into(),
            _ => Failure::config(
                "no credentials for S3 are set, and without them only local paths are supported; set AWS_ACCESS_KEY_ID and \
                 AWS_SECRET_ACCESS_KEY, or name a file with AWS_SHARED_CREDENTIALS_FILE, or set AWS_EC2_METADATA_DISABLED=false to \
                 use the role of this EC2 instance",
            ),
        });
    };
    let first = |names: &[&str]| names.iter().find_map(|name| variable(name));
    let setting = |names: &[&str], in_profile: &str| first(names).or_else(|| profile.get(in_profile).cloned());
    let mut s3 = setting(&["AWS_REGION", "AWS_DEFAULT_REGION"], "region").into_iter().fold(s3, S3::region);
    let endpoint = setting(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"], "endpoint_url");
    let is_plain = endpoint.as_ref().is_some_and(|endpoint| endpoint.starts_with("http://"));
    s3 = endpoint.into_iter().fold(s3, S3::endpoint);
    if let Some(path) = setting(&["AWS_CA_BUNDLE"], "ca_bundle") {
        s3 = s3.authorities(std::fs::read(path).map_err(|error| Failure::file("reading the file of AWS_CA_BUNDLE", &error))?);
    }
    if let Some(proxy) = first(if is_plain { &["http_proxy", "HTTP_PROXY"] } else { &["https_proxy", "HTTPS_PROXY"] }) {
        s3 = s3.proxy(proxy, first(&["no_proxy", "NO_PROXY"]).unwrap_or_default());
    }
    Ok(s3.location(url)?)
}

/// Returns settings with the first credentials that are set, searching in the same order as AWS's tools.
fn credentials(variable: Variables<'_>, profile: &Profile) -> Result<Option<S3>, Failure> {
    const NAMES: [&str; 3] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
    let keys = |[id, secret, token]: [Option<String>; 3], source: &str| match (id, secret) {
        (Some(id), Some(secret)) => Ok(Some(token.into_iter().fold(S3::new().keys(id, secret), S3::session_token))),
        (None, None) => Ok(None),
        _ => Err(Failure::config(format!("only one of {} and {} is set in {source}; set both", NAMES[0], NAMES[1]))),
    };
    if let Some(s3) = keys(NAMES.map(variable), "the environment")? {
        return Ok(Some(s3));
    }
    if let Some((role, token_file)) = variable("AWS_ROLE_ARN").zip(variable("AWS_WEB_IDENTITY_TOKEN_FILE")) {
        return Ok(Some(S3::new().web_identity(role, token_file)));
    }
    if let Some(s3) = keys(NAMES.map(|name| profile.get(&name.to_lowercase()).cloned()), "the AWS profile")? {
        return Ok(Some(s3));
    }
    let asks_for_metadata = variable("AWS_EC2_METADATA_DISABLED").is_some_and(|value| amounts::switch(&value) == Ok(false));
    Ok(asks_for_metadata.then(|| S3::new().instance_metadata()))
}

/// Reads the selected profile from the configuration file, and then from the credentials file, which takes precedence.
fn profile(variable: Variables<'_>) -> Result<Profile, Failure> {
    let named = variable("AWS_PROFILE");
    let (name, mut profile) = (named.as_deref().unwrap_or("default"), Profile::new());
    for (setting, default) in [("AWS_CONFIG_FILE", "config"), ("AWS_SHARED_CREDENTIALS_FILE", "credentials")] {
        let given = variable(setting).map(PathBuf::from);
        let Some(path) = given.clone().or_else(|| Some(Path::new(&variable("HOME")?).join(".aws").join(default))) else {
            continue;
        };
        let what = if given.is_some() { format!("the file of {setting}") } else { path.display().to_string() };
        let bytes = match std::fs::read(&path) {
            Ok(bytes) => bytes,
            // A service may lack permission to read its home directory, or its home directory may be `/dev/null`.
            Err(error) if given.is_none() && matches!(error.kind(), NotFound | PermissionDenied | NotADirectory) => continue,
            Err(error) => return Err(Failure::file(format!("reading {what}"), &error)),
        };
        let text = text::decode(&bytes).map_err(|why| Failure::config(format!("{what} cannot be read: {why}")))?;
        profile.extend(section(&text, name));
    }
    if named.is_some() && profile.is_empty() {
        return Err(Failure::config(
            "neither AWS's credentials file nor its config file has the profile of AWS_PROFILE; correct it",
        ));
    }
    Ok(profile)
}

/// Returns the settings in the sections `[NAME]` and `[profile NAME]` of an INI file.
fn section(text: &str, name: &str) -> Profile {
    let (mut found, mut is_inside, mut is_nested) = (Profile::new(), false, false);
    for whole in text.lines() {
        let line = whole.trim();
        if line.starts_with(['#', ';']) {
            continue;
        }
        if let Some((title, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            (is_inside, is_nested) = (title.trim().strip_prefix("profile ").unwrap_or(title).trim() == name, false);
        } else if let Some((setting, value)) = line.split_once('=') {
            // A setting without a value begins a block of indented settings for one service.
            if is_nested && whole.starts_with(char::is_whitespace) {
                continue;
            }
            let value = bare(value.split_once(" #").map_or(value, |(value, _)| value));
            is_nested = value.is_empty();
            if is_inside && !is_nested {
                found.insert(setting.trim().to_lowercase(), value.to_owned());
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn with(url: &str, variables: &[(&str, &str)]) -> Result<Location, Failure> {
        location_with(url, &|name| variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned()))
    }

    #[test]
    fn a_profile_is_read_as_the_tools_of_aws_write_it() {
        let text = "[default]\nregion=a\n\n[profile prod] # ours\n; old = 1\nAWS_Secret_Access_Key = x/y=\r\nregion = b # near\n\
                    s3 =\n  region = nested\nendpoint_url = \"http://host:1\"\n[other]\nregion = c\n";
        let expected = [("aws_secret_access_key", "x/y="), ("endpoint_url", "http://host:1"), ("region", "b")];
        assert_eq!(section(text, "prod"), Profile::from(expected.map(|(name, value)| (name.to_owned(), value.to_owned()))));
        assert_eq!(section(text, "default")["region"], "a");
    }

    #[test]
    fn credentials_come_from_variables_or_a_file_and_are_never_repeated() {
        let home = tempfile::tempdir().expect("a folder");
        std::fs::create_dir(home.path().join(".aws")).expect("made");
        let file = "[prod]\naws_access_key_id = hidden\naws_secret_access_key = hidden\n";
        std::fs::write(home.path().join(".aws/credentials"), file).expect("written");
        let (home, url) = (("HOME", home.path().to_str().expect("UTF-8")), "s3://bucket/a");
        let (id, secret) = (("AWS_ACCESS_KEY_ID", "hidden"), ("AWS_SECRET_ACCESS_KEY", "hidden"));
        for variables in [vec![id, secret], vec![id, secret, ("HOME", "/dev/null")], vec![home, ("AWS_PROFILE", "prod")]] {
            assert_eq!(with(url, &variables).expect("it has credentials").to_string(), url);
        }
        for (url, variables, words) in [
            (url, vec![home], "no credentials for S3"),
            (url, vec![("AWS_EC2_METADATA_DISABLED", "true")], "no credentials for S3"),
            (url, vec![secret], "set both"),
            (url, vec![home, ("AWS_PROFILE", "test")], "AWS_PROFILE"),
            (url, vec![id, secret, ("AWS_ENDPOINT_URL", "http://id:hidden@host")], "carries credentials"),
            ("s3://id:hidden@bucket", vec![], "carries credentials"),
        ] {
            let failure = with(url, &variables).expect_err(words);
            assert!(
                failure.exit as u8 == 2 && failure.message.contains(words) && !failure.message.contains("hidden"),
                "{failure}"
            );
        }
    }

    proptest! {
        #[test]
        fn a_setting_is_found_after_any_other_lines(before in "[ a-c=#;\\[\\]\né]{0,60}", value in "[A-Za-z0-9/+=]{1,40}") {
            let found = section(&format!("{before}\n[wanted]\nkey = {value}\n"), "wanted");
            prop_assert_eq!(found, Profile::from([("key".to_owned(), value)]));
        }
    }
}
