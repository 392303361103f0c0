//! Opens an S3 destination from the `AWS_*` variables.
//!
//! **Invariant.** Instance metadata is asked only at the address in `AWS_METADATA_ENDPOINT`, and never in place of
//! credentials that are given in part.

use crate::exit::Usage;
use object_store::{
    ClientConfigKey, ObjectStore, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey as Key},
    path::Path,
    prefix::PrefixStore,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The sources of credentials. The library uses one only if it has all of its variables, and else instance metadata.
const SOURCES: [&[&str]; 4] = [
    &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
];

const URL_VARIABLES: [&str; 5] = [
    "AWS_ENDPOINT",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT_URL_S3",
    "AWS_METADATA_ENDPOINT",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
];

type Variables = BTreeMap<String, String>;

/// `address` is `BUCKET/PREFIX`, and `timeout` the limit of one request. The store makes no retries.
pub fn open(address: &str, timeout: Duration) -> Result<Arc<dyn ObjectStore>, Usage> {
    let (bucket, prefix) = address.split_once('/').unwrap_or((address, ""));
    let is_bucket = !bucket.is_empty() && bucket.chars().all(|it| it.is_ascii_alphanumeric() || "-._".contains(it));
    let prefix = match Path::parse(prefix) {
        Ok(prefix) if is_bucket => prefix,
        _ => return Err(Usage(format!("s3://{address} is not a destination: write s3://BUCKET/PREFIX"))),
    };
    let variables = variables();
    check_credentials(&variables).map_err(|fix| Usage(format!("there are no credentials for s3://{bucket}: {fix}")))?;
    let mut builder = AmazonS3Builder::new();
    for (name, value) in &variables {
        if URL_VARIABLES.contains(&name.as_str()) && !reqwest::Url::parse(value).is_ok_and(|url| url.has_host()) {
            return Err(Usage(format!("{name} is {value:?}: write it as https://HOST:PORT")));
        }
        if let Ok(key) = name.to_ascii_lowercase().parse::<Key>() {
            builder = builder.with_config(key, value);
        }
    }
    let endpoint = [Key::S3Endpoint, Key::Endpoint].iter().find_map(|key| builder.get_config_value(key));
    // Fails only if there is one already.
    #[allow(deprecated, reason = "ring builds in seconds")]
    drop(rustls::crypto::ring::default_provider().install_default());
    let store = builder
        .with_bucket_name(bucket)
        .with_allow_http(endpoint.is_some_and(|endpoint| endpoint.starts_with("http://")))
        .with_config(Key::Client(ClientConfigKey::Timeout), format!("{}ms", timeout.as_millis()))
        // The library would also repeat a 501, and a write after the lock has run out.
        .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
        // Not every store has it.
        .with_disable_bulk_delete(true)
        .build();
    let store = store.map_err(|error| Usage(format!("the AWS_* environment variables cannot be used: {error}")))?;
    Ok(Arc::new(PrefixStore::new(store, prefix)))
}

/// An empty variable counts as not set.
fn variables() -> Variables {
    let mut variables = Variables::new();
    for (name, value) in std::env::vars_os() {
        if let Some(name) = name.to_str().filter(|name| name.starts_with("AWS_"))
            && let Some(value) = value.to_str().filter(|value| !value.is_empty())
        {
            variables.insert(name.to_owned(), value.to_owned());
        }
    }
    variables
}

/// The error says what to set.
fn check_credentials(variables: &Variables) -> Result<(), String> {
    let is_set = |name: &&&str| variables.contains_key(**name);
    let mut incomplete = None;
    for source in SOURCES {
        let Some(missing) = source.iter().find(|name| !is_set(name)) else { return Ok(()) };
        if let Some(present) = source.iter().find(is_set) {
            incomplete.get_or_insert(format!("{present} is set without {missing}: set both, or neither"));
        }
    }
    match incomplete {
        Some(fix) => Err(fix),
        None if variables.contains_key("AWS_METADATA_ENDPOINT") => Ok(()),
        None => {
            Err("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_METADATA_ENDPOINT for an instance's role"
                .into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(names: &[&str]) -> Result<(), String> {
        check_credentials(&names.iter().map(|name| ((*name).to_owned(), "set".to_owned())).collect())
    }

    #[test]
    fn half_a_pair_of_credentials_is_refused_with_the_missing_name() {
        for source in SOURCES {
            assert_eq!(check(source), Ok(()));
            let &[first, second] = source else { continue };
            for (present, missing) in [(first, second), (second, first)] {
                for names in [&[present][..], &[present, "AWS_METADATA_ENDPOINT"]] {
                    assert!(check(names).unwrap_err().contains(&format!("without {missing}")), "{names:?}");
                }
            }
        }
        assert!(check(&["AWS_REGION"]).unwrap_err().starts_with("set AWS_ACCESS_KEY_ID"));
        assert_eq!(check(&["AWS_METADATA_ENDPOINT"]), Ok(()));
        assert_eq!(check(&["AWS_ROLE_ARN", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]), Ok(()));
    }
}
