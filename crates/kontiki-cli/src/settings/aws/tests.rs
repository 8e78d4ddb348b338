//! Tests which settings are read. No test here sends a request.

use super::*;

fn lookup(variables: &[(&str, &str)], name: &str) -> Option<String> {
    variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
}

fn with(url: &str, variables: &[(&str, &str)]) -> Result<Location, Failure> {
    location_with(url, &|name| lookup(variables, name))
}

/// Calls `read` with the settings from a config file and from variables, which are written as
/// `A=1 B=2`.
fn given<T>(config: &str, variables: &str, read: impl FnOnce(&Settings<'_>) -> T) -> T {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, format!("[default]\n{config}")).expect("written");
    let mut variables: Vec<_> =
        variables.split(' ').filter_map(|pair| pair.split_once('=')).collect();
    variables.push(("AWS_CONFIG_FILE", file.path().to_str().expect("UTF-8")));
    let variable = |name: &str| lookup(&variables, name);
    read(&Settings { variable: &variable, profile: Profile::read(&variable).expect("readable") })
}

#[test]
fn credentials_come_from_variables_or_a_file_and_are_never_repeated() {
    let home = tempfile::tempdir().expect("a folder");
    std::fs::create_dir(home.path().join(".aws")).expect("made");
    let file = "[prod]\naws_access_key_id = hidden\naws_secret_access_key = hidden\n";
    std::fs::write(home.path().join(".aws/credentials"), file).expect("written");
    let home = ("HOME", home.path().to_str().expect("UTF-8"));
    let url = "s3://bucket/a";
    let id = ("AWS_ACCESS_KEY_ID", "hidden");
    let secret = ("AWS_SECRET_ACCESS_KEY", "hidden");
    for variables in [
        vec![id, secret],
        vec![id, secret, ("HOME", "/dev/null")],
        vec![home, ("AWS_PROFILE", "prod")],
    ] {
        assert_eq!(with(url, &variables).expect("it has credentials").to_string(), url);
    }
    for (url, variables, words) in [
        (url, vec![home], "no credentials for S3"),
        (url, vec![("AWS_EC2_METADATA_DISABLED", "true")], "no credentials for S3"),
        (url, vec![secret], "set both"),
        (url, vec![home, ("AWS_PROFILE", "test")], "AWS_PROFILE"),
        (
            url,
            vec![id, secret, ("AWS_ENDPOINT_URL", "http://id:hidden@host")],
            "carries credentials",
        ),
        ("s3://id:hidden@bucket", vec![], "carries credentials"),
    ] {
        let failure = with(url, &variables).expect_err(words);
        assert!(
            failure.exit as u8 == 2
                && failure.message.contains(words)
                && !failure.message.contains("hidden"),
            "{failure}"
        );
    }
}

#[test]
fn every_setting_that_decides_the_address_is_followed_or_refused_by_name() {
    let services = "endpoint_url = general\n\
                    services = ours\n\
                    [services ours]\n\
                    sts =\n endpoint_url = other\n\
                    s3 =\n endpoint_url = own";
    for (config, variables, expected) in [
        ("", "", "Amazon"),
        (services, "", "own"),
        (services, "AWS_ENDPOINT_URL=all", "all"),
        (services, "AWS_ENDPOINT_URL=all AWS_ENDPOINT_URL_S3=s3", "s3"),
        (services, "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=true", "Amazon"),
        (
            "endpoint_url = general\n\
             services = ours\n\
             [services ours]\n\
             sts =\n endpoint_url = other",
            "",
            "general",
        ),
        ("s3 =\n endpoint_url = nested\n addressing_style = virtual", "", "nested, hosted"),
        ("[profile b]\nendpoint_url = of-b", "AWS_DEFAULT_PROFILE=b", "of-b"),
        (
            "endpoint_url = http://bucket.host",
            "AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true",
            "http://host, hosted",
        ),
        (
            "endpoint_url = http://bucket.host",
            "AWS_S3_ADDRESSING_STYLE=virtual",
            "http://bucket.host, hosted",
        ),
        (
            "use_fips_endpoint = true",
            "AWS_USE_DUALSTACK_ENDPOINT=true",
            "https://s3-fips.dualstack.us-east-1.amazonaws.com, hosted",
        ),
        (
            "s3 =\n use_accelerate_endpoint = true",
            "",
            "https://s3-accelerate.amazonaws.com, hosted",
        ),
        ("services = absent", "", "`services`"),
        ("services = flat\n[services flat]\nendpoint_url = own", "", "`services`"),
        ("services = flat\n[services flat]\ns3 =\nendpoint_url = own", "", "`services`"),
        ("s3 =\n addressing_style = dns", "", "addressing_style"),
        ("", "AWS_USE_FIPS_ENDPOINT=maybe", "AWS_USE_FIPS_ENDPOINT"),
    ] {
        match given(config, variables, |settings| settings.address("bucket")) {
            Ok((endpoint, is_hosted)) => {
                assert_eq!(
                    endpoint.unwrap_or("Amazon".to_owned())
                        + if is_hosted { ", hosted" } else { "" },
                    expected
                );
            }
            Err(why) => assert!(why.contains(expected), "{config}: {why}"),
        }
    }
}

#[test]
fn a_setting_without_effect_is_named() {
    for (config, variables, name) in [
        ("role_arn = r\nsource_profile = default", "", "role_arn"),
        ("credential_process = p", "", "credential_process"),
        ("", "AWS_S3_ENDPOINT=e", "AWS_S3_ENDPOINT"),
        ("endpoint_url = e", "AWS_USE_FIPS_ENDPOINT=true", "AWS_USE_FIPS_ENDPOINT"),
        (
            "",
            "AWS_ENDPOINT_URL=e AWS_WEB_IDENTITY_TOKEN_FILE=f AWS_ROLE_ARN=r",
            "AWS_ENDPOINT_URL_STS",
        ),
    ] {
        let warnings = given(config, variables, |settings| settings.warnings());
        assert!(warnings.len() == 1 && warnings[0].contains(name), "{name}: {warnings:?}");
    }
    assert!(given("region = r\noutput = json", "AWS_ENDPOINT_URL=e", |settings| settings
        .warnings()
        .is_empty()));
}

#[test]
fn a_mistake_in_any_setting_is_refused() {
    for name in ["AWS_SERVER_SIDE_ENCRYPTION", "AWS_USE_FIPS_ENDPOINT", "AWS_DEFAULT_PROFILE"] {
        with(
            "s3://bucket",
            &[("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b"), (name, "wrong")],
        )
        .expect_err(name);
    }
}
