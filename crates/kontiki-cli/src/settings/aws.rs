//! Reads the settings for S3 from the variables and files that AWS's own tools use.
//!
//! **Invariant:** no message quotes the value of a variable, or a line of a file. A setting that
//! decides where data goes is followed, refused or named in a warning.

mod profile;

use kontiki::ErrorKind;
use kontiki_backup::{Location, S3};

use self::profile::Profile;
use crate::failure::Failure;
use crate::text::bare;
use crate::values::amounts;

/// Returns the value of a variable, unless it is unset or empty.
type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The names of one setting, in order of precedence. Variables are in upper case, and the settings
/// of a profile in lower case.
type Names<'a> = &'a [&'a str];

const REGION: Names<'_> = &["AWS_REGION", "AWS_DEFAULT_REGION", "region"];
const ENDPOINT_VARIABLES: Names<'_> = &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
const FIPS: Names<'_> = &["AWS_USE_FIPS_ENDPOINT", "use_fips_endpoint"];
const DUAL_STACK: Names<'_> =
    &["AWS_USE_DUALSTACK_ENDPOINT", "s3.use_dualstack_endpoint", "use_dualstack_endpoint"];
const ACCELERATED: Names<'_> = &["s3.use_accelerate_endpoint"];
const KEYS: [&str; 3] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
/// The URL of the agent that serves the credentials of an ECS task.
const ECS_AGENT: &str = "http://169.254.170.2";

/// Returns the location of an `s3://` URL, with the S3 settings from this process's environment.
pub fn location(url: &str) -> Result<Location, Failure> {
    location_with(url, &|name| {
        std::env::var(name)
            .ok()
            .map(|value| bare(&value).to_owned())
            .filter(|value| !value.is_empty())
    })
}

fn location_with(url: &str, variable: Variables<'_>) -> Result<Location, Failure> {
    if let Err(error) = S3::new().location(url)
        && error.kind() == ErrorKind::Invalid
    {
        return Err(error.into());
    }
    let settings = Settings { variable, profile: Profile::read(variable)? };
    Ok(settings.complete(url)?.location(url)?)
}

struct Settings<'a> {
    variable: Variables<'a>,
    profile: Profile,
}

impl Settings<'_> {
    fn get(&self, names: Names<'_>) -> Option<String> {
        names.iter().find_map(|name| {
            if name.starts_with(char::is_uppercase) {
                (self.variable)(name)
            } else {
                self.profile.own.get(*name).cloned()
            }
        })
    }

    /// Returns the first of the names that is set.
    fn which<'n>(&self, names: Names<'n>) -> Option<&'n str> {
        names.iter().copied().find(|name| self.get(&[name]).is_some())
    }

    fn switch(&self, names: Names<'_>) -> Result<Option<bool>, String> {
        let wrong = |_| {
            format!(
                "{} is neither true nor false; correct it",
                self.which(names).unwrap_or_default()
            )
        };
        self.get(names).map(|value| amounts::switch(&value).map_err(wrong)).transpose()
    }

    fn is_on(&self, names: Names<'_>) -> Result<bool, String> {
        Ok(self.switch(names)? == Some(true))
    }

    /// Returns the credentials, the region, the trusted certificates and the proxy for an endpoint.
    fn basic(&self, endpoint: Option<String>) -> Result<S3, Failure> {
        let mut s3 = self.get(REGION).into_iter().fold(self.credentials()?, S3::region);
        if let Some(path) = self.get(&["AWS_CA_BUNDLE", "ca_bundle"]) {
            s3 = s3.authorities(
                crate::paths::read_small(path)
                    .map_err(|error| Failure::file("reading the file of AWS_CA_BUNDLE", &error))?,
            );
        }
        let either_case =
            |name: &str| (self.variable)(name).or_else(|| (self.variable)(&name.to_uppercase()));
        let is_plain = endpoint.as_ref().is_some_and(|endpoint| endpoint.starts_with("http://"));
        if let Some(proxy) = either_case(if is_plain { "http_proxy" } else { "https_proxy" }) {
            s3 = s3.proxy(proxy, either_case("no_proxy").unwrap_or_default());
        }
        Ok(endpoint.into_iter().fold(s3, S3::endpoint))
    }

    fn complete(&self, url: &str) -> Result<S3, Failure> {
        let (endpoint, is_hosted) =
            self.address(url.split('/').nth(2).unwrap_or_default()).map_err(Failure::config)?;
        let mut s3 = self.warnings().into_iter().fold(self.basic(endpoint)?, S3::warning);
        s3 = self.credentials_endpoint().into_iter().fold(s3, S3::credentials_endpoint);
        s3 = self.get(&["AWS_SERVER_SIDE_ENCRYPTION"]).into_iter().fold(s3, S3::encryption);
        s3 = self.get(&["AWS_SSE_KMS_KEY_ID"]).into_iter().fold(s3, S3::kms_key);
        s3 = self.get(&["AWS_SSE_CUSTOMER_KEY_BASE64"]).into_iter().fold(s3, S3::customer_key);
        s3 = self
            .switch(&["AWS_SSE_BUCKET_KEY_ENABLED"])
            .map_err(Failure::config)?
            .into_iter()
            .fold(s3, S3::bucket_key);
        Ok(if is_hosted { s3.virtual_hosted() } else { s3 })
    }

    /// Returns the endpoint that the settings name, searching in the same order as AWS's tools.
    fn endpoint(&self) -> Result<Option<String>, String> {
        if self
            .is_on(&["AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "ignore_configured_endpoint_urls"])?
        {
            return Ok(None);
        }
        let services = &self.profile.services;
        let found =
            self.get(ENDPOINT_VARIABLES).or_else(|| services.get("s3.endpoint_url").cloned());
        if found.is_none()
            && self.get(&["services"]).is_some()
            && (services.is_empty() || services.contains_key("endpoint_url"))
        {
            return Err("the section that `services` names in the AWS profile is missing or \
                        malformed; below [services NAME], write a line `s3 =` and an indented line \
                        `endpoint_url = URL`"
                .to_owned());
        }
        Ok(found.or_else(|| self.get(&["s3.endpoint_url", "endpoint_url"])))
    }

    /// Returns the endpoint, unless it is Amazon's usual one, and whether the bucket's name belongs
    /// before its host.
    fn address(&self, bucket: &str) -> Result<(Option<String>, bool), String> {
        let mut endpoint = self.endpoint()?;
        let by_switch = self.switch(&["AWS_VIRTUAL_HOSTED_STYLE_REQUEST"])?;
        let style =
            self.get(&["AWS_S3_ADDRESSING_STYLE", "s3.addressing_style", "addressing_style"]);
        let is_hosted = by_switch.or(match style.map(|style| style.to_lowercase()).as_deref() {
            None | Some("auto") => None,
            Some("virtual") => Some(true),
            Some("path") => Some(false),
            Some(_) => {
                return Err(
                    "addressing_style (AWS_S3_ADDRESSING_STYLE) is unknown; give virtual, path or \
                     auto"
                        .to_owned(),
                );
            }
        });
        if by_switch == Some(true) {
            // The other programs that read this variable expect an endpoint that already names the
            // bucket.
            endpoint = endpoint.map(|url| url.replacen(&format!("://{bucket}."), "://", 1));
        }
        let variant = if endpoint.is_none() { self.variant()? } else { None };
        let is_hosted = is_hosted.unwrap_or(variant.is_some());
        Ok((endpoint.or(variant), is_hosted))
    }

    /// Returns Amazon's endpoint for FIPS, IPv6 or transfer acceleration, if one of them is
    /// requested.
    fn variant(&self) -> Result<Option<String>, String> {
        let region = self.get(REGION).unwrap_or_else(|| "us-east-1".to_owned());
        let stack = if self.is_on(DUAL_STACK)? { ".dualstack" } else { "" };
        let host = match (self.is_on(FIPS)?, self.is_on(ACCELERATED)?) {
            (true, true) => {
                return Err(
                    "use_accelerate_endpoint has no endpoint for FIPS; turn one of the two off"
                        .to_owned(),
                );
            }
            (true, false) => format!("s3-fips{stack}.{region}"),
            (false, true) => format!("s3-accelerate{stack}"),
            (false, false) if stack.is_empty() => return Ok(None),
            (false, false) => format!("s3{stack}.{region}"),
        };
        Ok(Some(format!(
            "https://{host}.amazonaws.com{}",
            if region.starts_with("cn-") { ".cn" } else { "" }
        )))
    }

    /// Returns the role and the token file of a web identity.
    fn web_identity(&self) -> Option<(String, String)> {
        self.get(&["AWS_ROLE_ARN", "role_arn"])
            .zip(self.get(&["AWS_WEB_IDENTITY_TOKEN_FILE", "web_identity_token_file"]))
    }

    fn credentials_endpoint(&self) -> Option<String> {
        if self.web_identity().is_some() {
            self.get(&["AWS_ENDPOINT_URL_STS"])
                .or_else(|| self.profile.services.get("sts.endpoint_url").cloned())
        } else {
            self.get(&["AWS_EC2_METADATA_SERVICE_ENDPOINT", "ec2_metadata_service_endpoint"])
        }
    }

    /// Returns settings with the first credentials that are set, searching in the same order as
    /// AWS's tools.
    fn credentials(&self) -> Result<S3, Failure> {
        let keys = |[id, secret, token]: [Option<String>; 3], source: &str| match (id, secret) {
            (Some(id), Some(secret)) => {
                Ok(Some(token.into_iter().fold(S3::new().keys(id, secret), S3::session_token)))
            }
            (None, None) => Ok(None),
            _ => Err(Failure::config(format!(
                "only one of {} and {} is set in {source}; set both",
                KEYS[0], KEYS[1]
            ))),
        };
        if let Some(s3) = keys(KEYS.map(self.variable), "the environment")? {
            return Ok(s3);
        }

        if let Some((role, token_file)) = self.web_identity() {
            return Ok(S3::new().web_identity(role, token_file));
        }
        if let Some(s3) =
            keys(KEYS.map(|name| self.get(&[&name.to_lowercase()])), "the AWS profile")?
        {
            return Ok(s3);
        }

        let of_ecs = self
            .get(&["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"])
            .map(|path| format!("{ECS_AGENT}{path}"));
        if let Some(url) = of_ecs.or_else(|| self.get(&["AWS_CONTAINER_CREDENTIALS_FULL_URI"])) {
            let s3 = self
                .get(&["AWS_CONTAINER_AUTHORIZATION_TOKEN"])
                .into_iter()
                .fold(S3::new().container(url), S3::container_token);
            return Ok(self
                .get(&["AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"])
                .into_iter()
                .fold(s3, S3::container_token_file));
        }

        if self.switch(&["AWS_EC2_METADATA_DISABLED"]) == Ok(Some(false)) {
            return Ok(S3::new().instance_metadata());
        }

        let missing = Failure::config(
            "no credentials for S3 are set, and without them only local paths are supported; set \
             AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or name a file with \
             AWS_SHARED_CREDENTIALS_FILE, or set AWS_EC2_METADATA_DISABLED=false to use the role \
             of this EC2 instance",
        );
        Err(self.warnings().into_iter().fold(missing, Failure::with_advice))
    }

    /// Describes the settings that have no effect, although they would give other tools another
    /// server or account.
    fn warnings(&self) -> Vec<String> {
        let unreadable = |file| format!("{file} is ignored, because this user may not read it");
        let mut warnings: Vec<String> = self.profile.unreadable.iter().map(unreadable).collect();
        let has_endpoint = self.endpoint() != Ok(None);
        if has_endpoint {
            let variants = [FIPS, DUAL_STACK, ACCELERATED]
                .into_iter()
                .filter(|names| self.is_on(names) == Ok(true));
            let names = variants.filter_map(|names| self.which(names));
            warnings
                .extend(names.map(|name| format!("{name} is ignored, because an endpoint is set")));
        } else if let Some(name) = self.which(&[
            "AWS_S3_ENDPOINT",
            "AWS_S3_ENDPOINT_URL",
            "S3_ENDPOINT",
            "S3_ENDPOINT_URL",
            "endpoint",
        ]) {
            warnings.push(format!(
                "`{name}` is ignored, so requests go to Amazon; for another server, set \
                 AWS_ENDPOINT_URL_S3"
            ));
        }

        if self.get(&KEYS[..1]).is_some() {
            return warnings;
        }

        if self.web_identity().is_none() {
            let remedy = "export the credentials that it gives: eval \"$(aws configure \
                          export-credentials --format env)\"";
            let name =
                self.which(&["role_arn", "credential_process", "sso_session", "sso_start_url"]);
            warnings.extend(
                name.map(|name| format!("{name} in the AWS profile is not supported; {remedy}")),
            );
        } else if has_endpoint && self.credentials_endpoint().is_none() {
            warnings.push(
                "the web identity's token goes to Amazon; for another server, set \
                 AWS_ENDPOINT_URL_STS"
                    .to_owned(),
            );
        }
        warnings
    }
}

#[cfg(test)]
mod tests;
