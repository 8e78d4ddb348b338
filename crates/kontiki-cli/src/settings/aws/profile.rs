//! Reads one profile from AWS's config and credentials files.

use std::collections::BTreeMap;
use std::io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
use std::path::{Path, PathBuf};

use super::Variables;
use crate::failure::Failure;
use crate::text::{self, bare};

/// Settings by name. One in the indented block of a service has a name such as `s3.endpoint_url`.
type Section = BTreeMap<String, String>;

#[derive(Default)]
pub(super) struct Profile {
    pub own: Section,
    /// The section that the profile's setting `services` names.
    pub services: Section,
    /// The default files that exist, but that this process may not read.
    pub unreadable: Vec<String>,
}

impl Profile {
    /// Reads the selected profile from the config file, and then from the credentials file, which
    /// takes precedence.
    pub(super) fn read(variable: Variables<'_>) -> Result<Self, Failure> {
        let named = ["AWS_PROFILE", "AWS_DEFAULT_PROFILE"]
            .into_iter()
            .find_map(|by| Some((by, variable(by)?)));
        let mut profile = Self::default();
        let mut texts = Vec::new();
        for (setting, default) in
            [("AWS_CONFIG_FILE", "config"), ("AWS_SHARED_CREDENTIALS_FILE", "credentials")]
        {
            let given = variable(setting).map(PathBuf::from);
            let Some(path) = given
                .clone()
                .or_else(|| Some(Path::new(&variable("HOME")?).join(".aws").join(default)))
            else {
                continue;
            };

            let what = if given.is_some() {
                format!("the file of {setting}")
            } else {
                path.display().to_string()
            };
            match crate::paths::read_small(&path) {
                Ok(bytes) => texts.push(
                    text::decode(&bytes)
                        .map_err(|why| Failure::config(format!("{what} cannot be read: {why}")))?,
                ),
                // A service may lack permission to read its home directory, or its home directory
                // may be `/dev/null`.
                Err(error)
                    if given.is_none()
                        && matches!(error.kind(), NotFound | PermissionDenied | NotADirectory) =>
                {
                    profile.unreadable.extend(path.exists().then_some(what));
                }
                Err(error) => return Err(Failure::file(format!("reading {what}"), &error)),
            }
        }

        let merged = |kind: &str, name: &str| -> Section {
            texts.iter().flat_map(|text| section(text, kind, name)).collect()
        };
        profile.own = merged("profile", named.as_ref().map_or("default", |(_, name)| name));
        profile.services =
            profile.own.get("services").map_or_default(|name| merged("services", name));

        match named {
            Some((by, name)) if profile.own.is_empty() && name != "default" => {
                Err(Failure::config(format!(
                    "neither AWS's credentials file nor its config file has the profile of {by}; \
                     correct it"
                )))
            }
            _ => Ok(profile),
        }
    }
}

/// Returns the settings in the sections `[KIND NAME]` of an INI file. A section `[NAME]` is a
/// profile.
fn section(text: &str, kind: &str, name: &str) -> Section {
    let mut found = Section::new();
    let mut is_inside = false;
    let mut block = None::<(String, usize)>;
    for whole in text.lines() {
        let line = whole.trim();
        let indent = whole.len() - whole.trim_start().len();
        if line.starts_with(['#', ';']) {
            continue;
        }

        if let Some((title, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            let has_kind = title
                .trim()
                .split_once(char::is_whitespace)
                .is_some_and(|(of, rest)| of == kind && bare(rest) == name);
            is_inside = has_kind || (kind == "profile" && title.trim() == name);
            block = None;
        } else if let Some((setting, value)) = line.split_once(['=', ':']).filter(|_| is_inside) {
            let setting = setting.trim().to_lowercase();
            let value = bare(value.split_once(" #").map_or(value, |(value, _)| value));
            block = block.filter(|(_, outer)| indent > *outer);
            if value.is_empty() {
                // A setting without a value begins a block of indented settings for one service.
                block.get_or_insert((setting, indent));
            } else {
                let service = block.as_ref().map(|(service, _)| format!("{service}."));
                found.insert(service.unwrap_or_default() + &setting, value.to_owned());
            }
        }
    }

    found
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_profile_is_read_as_the_tools_of_aws_write_it() {
        let text = "[default]\nregion: a\n\n\
                    [profile \"prod\"] # ours\n\
                    ; old = 1\n\
                    AWS_Secret_Access_Key = x/y=\r\n\
                    region = b # near\n\
                    s3 =\n  region = nested\n\
                    endpoint_url = \"http://host:1\"\n\
                    [services prod]\n\
                    region = c\n";
        let expected = [
            ("aws_secret_access_key", "x/y="),
            ("endpoint_url", "http://host:1"),
            ("region", "b"),
            ("s3.region", "nested"),
        ];
        assert_eq!(
            section(text, "profile", "prod"),
            Section::from(expected.map(|(name, value)| (name.to_owned(), value.to_owned())))
        );
        assert_eq!(section(text, "profile", "default")["region"], "a");
    }

    proptest! {
        #[test]
        fn settings_are_found_after_any_other_lines_and_at_any_indentation(
            before in "[ a-c=:#;\\[\\]\né]{0,60}",
            value in "[A-Za-z0-9/+=:]{1,40}",
            indent in "[ \t]{0,3}",
        ) {
            let text = format!("{before}\n[wanted]\n\
                                {indent}s3 =\n\
                                {indent} key = {value}\n\
                                {indent}key = {value}\n");
            let expected = ["key", "s3.key"].map(|name| (name.to_owned(), value.clone()));
            prop_assert_eq!(section(&text, "profile", "wanted"), Section::from(expected));
        }
    }
}
