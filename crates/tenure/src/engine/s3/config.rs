//! Reads the settings that the AWS tools share. The URL takes precedence over the environment, and the environment
//! over the selected profile.

use aws_config::profile::ProfileSet;
use aws_runtime::env_config::EnvConfigValue;
use aws_runtime::env_config::file::EnvConfigFiles;

use super::connector::describe;
use super::url::S3Url;
use crate::base::error::Result;
use crate::base::url::parse::invalid;

const DEFAULT_PROFILE: &str = "default";
const MAX_REGION_BYTES: usize = 63;

/// A value, and the words with which a message refers to the place where it was found.
pub(super) struct Setting {
    pub(super) value: String,
    pub(super) origin: String,
}

pub(super) struct AwsConfig<'a> {
    url: &'a S3Url,
    profiles: ProfileSet,
}

impl AwsConfig<'_> {
    /// Reads the configuration files, and checks that the selected profile exists.
    pub(super) async fn load(url: &S3Url) -> Result<AwsConfig<'_>> {
        let selected =
            in_url(url, "profile").or_else(|| in_environment(&["AWS_PROFILE", "AWS_DEFAULT_PROFILE"]));
        let name = selected.as_ref().map_or(DEFAULT_PROFILE, |selected| &selected.value);
        let profiles = load_profiles(name).await?;
        // Otherwise a misspelled profile would select another identity, and maybe another store.
        if name != DEFAULT_PROFILE
            && profiles.get_profile(name).is_none()
            && let Some(Setting { origin, .. }) = selected
        {
            return Err(invalid(format!("{origin} names an AWS profile that does not exist"))
                .advice("check the profiles in ~/.aws/config and ~/.aws/credentials"));
        }
        Ok(AwsConfig { url, profiles })
    }

    pub(super) fn profile(&self) -> &str {
        self.profiles.selected_profile()
    }

    pub(super) fn region(&self) -> Result<Option<String>> {
        let region = in_url(self.url, "region")
            .or_else(|| in_environment(&["AWS_REGION", "AWS_DEFAULT_REGION"]))
            .or_else(|| self.in_profile("region"));
        match region {
            Some(Setting { value, origin }) if !is_region(&value) => {
                Err(invalid(format!("{origin} is not the name of a region"))
                    .advice("write a name such as eu-west-1"))
            }
            region => Ok(region.map(|region| region.value)),
        }
    }

    /// Returns the endpoint, unless it is the region's default.
    pub(super) fn endpoint(&self) -> Option<Setting> {
        in_url(self.url, "endpoint").or_else(|| {
            if self.flag("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "ignore_configured_endpoint_urls") {
                return None;
            }
            in_environment(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"])
                .or_else(|| self.in_profile("endpoint_url"))
        })
    }

    pub(super) fn ca_bundle(&self) -> Option<Setting> {
        in_environment(&["AWS_CA_BUNDLE"]).or_else(|| self.in_profile("ca_bundle"))
    }

    pub(super) fn uses_fips(&self) -> bool {
        self.flag("AWS_USE_FIPS_ENDPOINT", "use_fips_endpoint")
    }

    pub(super) fn uses_dual_stack(&self) -> bool {
        self.flag("AWS_USE_DUALSTACK_ENDPOINT", "use_dualstack_endpoint")
    }

    fn flag(&self, variable: &str, property: &'static str) -> bool {
        let setting = in_environment(&[variable]).or_else(|| self.in_profile(property));
        setting.is_some_and(|setting| setting.value.eq_ignore_ascii_case("true"))
    }

    /// Looks in the profile's `services` section for S3, and then in the profile itself.
    fn in_profile(&self, property: &'static str) -> Option<Setting> {
        let lookup = EnvConfigValue::new().profile(property).service_id("S3");
        let environment = Default::default();
        let value = lookup.load(&environment, Some(&self.profiles))?.0.into_owned();
        (!value.is_empty()).then(|| Setting { value, origin: format!("{property} in the AWS profile") })
    }
}

/// Reads the configuration files, and selects a profile.
pub(super) async fn load_profiles(selected: &str) -> Result<ProfileSet> {
    // The defaults are the real file system and environment.
    let (file_system, environment) = Default::default();
    let selected = Some(selected.to_owned().into());
    let profiles =
        aws_config::profile::load(&file_system, &environment, &EnvConfigFiles::default(), selected).await;
    profiles.map_err(|error| invalid(format!("the AWS configuration cannot be read: {}", describe(&error))))
}

/// Returns whether a text can be a region, which becomes part of a host name and of a header.
pub(super) fn is_region(text: &str) -> bool {
    (1..=MAX_REGION_BYTES).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

fn in_url(url: &S3Url, parameter: &str) -> Option<Setting> {
    Some(Setting { value: url.parameter(parameter)?.to_owned(), origin: format!("{parameter} in the URL") })
}

/// Returns the first of these variables that is set and not empty.
fn in_environment(variables: &[&str]) -> Option<Setting> {
    variables.iter().find_map(|variable| {
        let value = std::env::var_os(variable).filter(|value| !value.is_empty())?;
        Some(Setting { value: value.to_string_lossy().into_owned(), origin: (*variable).to_owned() })
    })
}
