//! Finds credentials as the AWS tools do, through the providers of `aws-config`.

use aws_config::default_provider::use_fips::use_fips_provider;
use aws_config::ecs::EcsCredentialsProvider;
use aws_config::environment::EnvironmentVariableCredentialsProvider;
use aws_config::imds::credentials::ImdsCredentialsProvider;
use aws_config::imds::region::ImdsRegionProvider;
use aws_config::meta::credentials::CredentialsProviderChain;
use aws_config::meta::region::ProvideRegion;
use aws_config::profile::ProfileFileCredentialsProvider;
use aws_config::provider_config::ProviderConfig;
use aws_config::web_identity_token::WebIdentityTokenCredentialsProvider;
use aws_config::{BehaviorVersion, Region};
use aws_credential_types::Credentials;
use aws_credential_types::provider::ProvideCredentials;
use aws_credential_types::provider::error::CredentialsError;

use super::config::{is_region, load_profiles};
use super::connector::{Connector, describe};
use super::endpoint::Variant;
use super::process::with_supervised_processes;
use crate::base::error::{Error, ErrorKind, Result};

/// The sources of credentials, in the order of the AWS SDKs.
#[derive(Clone)]
pub(super) struct Chain {
    pub(super) connector: Connector,
    pub(super) region: String,
    pub(super) variant: Variant,
    pub(super) profile: String,
    /// Whether the URL names the profile. As with `aws --profile`, it is then the only source.
    pub(super) is_profile_only: bool,
}

impl Chain {
    /// Asks the sources. It blocks while it reads files.
    ///
    /// The providers are created for each call, because they would never read a changed file again.
    pub(super) async fn fetch(self) -> Result<Credentials> {
        let config = provider_config(&self.connector).with_region(Some(Region::new(self.region.clone())));
        // This loads the files into `config`, where the provider for web identity looks up the endpoint of STS.
        use_fips_provider(&config).await;
        let config = config
            .with_use_fips(Some(self.variant.is_fips))
            .with_use_dual_stack(Some(self.variant.is_dual_stack));
        let profile = ProfileFileCredentialsProvider::builder()
            .configure(&config)
            .profile_name(&self.profile)
            .profile_files(with_supervised_processes(&load_profiles(&self.profile).await?))
            .build();
        let chain = if self.is_profile_only {
            CredentialsProviderChain::first_try("Profile", profile)
        } else {
            CredentialsProviderChain::first_try("Environment", EnvironmentVariableCredentialsProvider::new())
                .or_else("Profile", profile)
                .or_else(
                    "WebIdentity",
                    WebIdentityTokenCredentialsProvider::builder().configure(&config).build(),
                )
                .or_else("Container", EcsCredentialsProvider::builder().configure(&config).build())
                .or_else("InstanceRole", ImdsCredentialsProvider::builder().configure(&config).build())
        };
        chain.provide_credentials().await.map_err(|error| self.explain(&error))
    }

    fn explain(&self, error: &CredentialsError) -> Error {
        let cause = describe(std::error::Error::source(error).unwrap_or(error));
        // What a failed `credential_process` has printed may contain its keys.
        let cause = cause.split(". Stderr:").next().unwrap_or_default();
        match error {
            CredentialsError::CredentialsNotLoaded(_) if self.is_profile_only => {
                Error::new(ErrorKind::Denied, "the AWS profile that the URL names has no credentials")
                    .advice("add them to the profile, or remove profile from the URL")
            }
            CredentialsError::CredentialsNotLoaded(_) => Error::new(
                ErrorKind::Denied,
                "no AWS credentials were found",
            )
            .advice(
                "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, select a profile with AWS_PROFILE, or give \
                     the pod, task or instance a role",
            ),
            CredentialsError::InvalidConfiguration(_) => {
                Error::new(ErrorKind::Invalid, format!("the AWS credentials are misconfigured: {cause}"))
            }
            // A service that issues credentials can have an outage like the store itself.
            _ => Error::new(
                ErrorKind::Unavailable,
                format!("the AWS credentials could not be fetched: {cause}"),
            )
            .advice("check them with `aws sts get-caller-identity`; an SSO profile may need `aws sso login`"),
        }
    }
}

/// Asks the instance metadata service for the region, unless `AWS_EC2_METADATA_DISABLED` is `true`.
pub(super) async fn instance_region(connector: &Connector) -> Option<String> {
    let provider = ImdsRegionProvider::builder().configure(&provider_config(connector)).build();
    let region = ProvideRegion::region(&provider).await?;
    Some(region.to_string()).filter(|region| is_region(region))
}

fn provider_config(connector: &Connector) -> ProviderConfig {
    ProviderConfig::without_region()
        .with_http_client(connector.clone())
        .with_behavior_version(Some(BehaviorVersion::latest()))
}
