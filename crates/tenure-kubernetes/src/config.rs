//! Finds the cluster, the credentials and the namespace that a URL selects.
//!
//! A kubeconfig wins over the pod's service account, as it does for `kubectl`. A kubeconfig that was asked for but is
//! missing or broken is an error. Falling back to the pod's cluster would take the lock where its rivals do not look.

use std::env;
use std::path::PathBuf;

use kube::Config;
use kube::config::Kubeconfig;
use tenure::engine::cas::{Options, StoreUrl};
use tenure::{Error, Result};

use crate::context::config_of;
use crate::failure::{invalid, of_kubeconfig};
use crate::kubeconfig::read;

const PARAMETERS: [&str; 3] = ["namespace", "context", "kubeconfig"];
const MAX_NAMESPACE_BYTES: usize = 63;
/// The number of contexts that an error lists.
const MAX_LISTED_CONTEXTS: usize = 10;

/// The choices of a URL. Each overrides what the environment would select.
pub(crate) struct Selection {
    namespace: Option<String>,
    context: Option<String>,
    kubeconfig: Option<PathBuf>,
}

/// The configuration that a selection leads to.
pub(crate) struct Selected {
    pub(crate) config: Config,
    /// Whether the namespace is that of the pod in which this process runs.
    pub(crate) is_own_namespace: bool,
}

pub(crate) fn parse_url(url: &str) -> Result<(Selection, Options)> {
    let url = StoreUrl::parse(url, &PARAMETERS)?;
    if let Some(name) = PARAMETERS.iter().find(|name| url.parameter(name) == Some("")) {
        return Err(invalid(format!("{name} in the URL is empty")).advice("give it a value, or remove it"));
    }
    let address = Some(url.address().trim_end_matches('/')).filter(|address| !address.is_empty());
    let parameter = url.parameter("namespace");
    if address.is_some() && parameter.is_some() && address != parameter {
        return Err(invalid("the URL names two different namespaces")
            .advice("write either kubernetes://NAMESPACE or kubernetes:?namespace=NAMESPACE"));
    }
    let namespace = address.or(parameter);
    if let Some(namespace) = namespace {
        check_namespace(namespace, "the URL")?;
    }
    let selection = Selection {
        namespace: namespace.map(str::to_owned),
        context: url.parameter("context").map(str::to_owned),
        kubeconfig: url.parameter("kubeconfig").map(PathBuf::from),
    };
    Ok((selection, url.options()?))
}

/// Checks text that becomes a part of each request's path. The error does not repeat it, because it may be a login.
pub(crate) fn check_namespace(namespace: &str, origin: &str) -> Result<()> {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    let has_length = (1..=MAX_NAMESPACE_BYTES).contains(&namespace.len());
    let has_outer_hyphen = namespace.starts_with('-') || namespace.ends_with('-');
    if has_length && !has_outer_hyphen && namespace.bytes().all(is_allowed) {
        return Ok(());
    }
    let advice = if namespace.contains([':', '.', '@']) {
        "the API server and the login come from the kubeconfig or the pod, so select them with context= or \
         kubeconfig= in the URL"
    } else {
        "it must have 1 to 63 lowercase letters, digits and hyphens, and no hyphen at either end"
    };
    Err(invalid(format!("the namespace in {origin} is not a valid name")).advice(advice))
}

impl Selection {
    /// Reads the configuration from files, so it blocks.
    pub(crate) fn load(self) -> Result<Selected> {
        let kubeconfig = self.read_kubeconfig()?;
        let is_own_namespace = kubeconfig.is_none() && self.namespace.is_none();
        let mut config = match kubeconfig {
            Some(kubeconfig) => from_kubeconfig(kubeconfig, self.context)?,
            None if self.context.is_some() => {
                return Err(invalid("the URL names a context, but there is no kubeconfig")
                    .advice("set KUBECONFIG, add kubeconfig=FILE to the URL, or remove the context"));
            }
            None => from_pod()?,
        };
        if let Some(namespace) = self.namespace {
            config.default_namespace = namespace;
        }
        Ok(Selected { config, is_own_namespace })
    }

    fn read_kubeconfig(&self) -> Result<Option<Kubeconfig>> {
        if let Some(path) = &self.kubeconfig {
            return read(path).map(Some);
        }
        let listed = env::var_os("KUBECONFIG").unwrap_or_default();
        let paths: Vec<_> = env::split_paths(&listed).filter(|path| !path.as_os_str().is_empty()).collect();
        if !paths.is_empty() {
            return merge(&paths).map(Some);
        }
        let default = env::home_dir().map(|home| home.join(".kube/config")).filter(|path| path.exists());
        let kubeconfig = default.as_deref().map(read).transpose()?;
        Ok(kubeconfig.filter(|kubeconfig| !kubeconfig.contexts.is_empty()))
    }
}

/// Merges the files of `KUBECONFIG`. As for `kubectl`, some of them may be missing.
fn merge(paths: &[PathBuf]) -> Result<Kubeconfig> {
    let existing: Vec<_> = paths.iter().filter(|path| !matches!(path.try_exists(), Ok(false))).collect();
    if existing.is_empty() {
        return Err(invalid("the variable KUBECONFIG names no file that exists")
            .advice("correct it, or unset it to use ~/.kube/config or the pod's service account"));
    }
    existing.into_iter().try_fold(Kubeconfig::default(), |merged, path| {
        merged.merge(read(path)?).map_err(|error| of_kubeconfig(&error, Some(path)))
    })
}

fn from_kubeconfig(mut kubeconfig: Kubeconfig, context: Option<String>) -> Result<Config> {
    let name = context.or(kubeconfig.current_context.take());
    let Some(name) = name else {
        return Err(no_context("the kubeconfig has no current context".to_owned(), &kubeconfig));
    };
    let named = kubeconfig.contexts.iter().find(|named| named.name == name);
    let Some(context) = named.and_then(|named| named.context.as_ref()) else {
        return Err(no_context(format!("the kubeconfig has no context {name:?}"), &kubeconfig));
    };
    let config = config_of(&kubeconfig, context).map_err(|error| of_kubeconfig(&error, None))?;
    check_tls_settings(&config)?;
    Ok(config)
}

/// Rejects a request for security that another setting would silently override.
fn check_tls_settings(config: &Config) -> Result<()> {
    if config.accept_invalid_certs && config.root_cert.is_some() {
        return Err(invalid("the kubeconfig has both certificate-authority and insecure-skip-tls-verify")
            .advice("remove insecure-skip-tls-verify, so that the server's certificate is verified"));
    }
    let user = &config.auth_info;
    let settings = [
        ("certificate-authority", config.root_cert.is_some()),
        ("tls-server-name", config.tls_server_name.is_some()),
        ("client-certificate", user.client_certificate.is_some() || user.client_certificate_data.is_some()),
    ];
    if config.cluster_url.scheme_str() == Some("http")
        && let Some((setting, _)) = settings.iter().find(|(_, is_set)| *is_set)
    {
        return Err(invalid(format!("the kubeconfig has {setting}, but its server does not use TLS"))
            .advice(format!("write the server as https://HOST:PORT, or remove {setting}")));
    }
    Ok(())
}

fn no_context(what: String, kubeconfig: &Kubeconfig) -> Error {
    let names = kubeconfig.contexts.iter().take(MAX_LISTED_CONTEXTS).map(|named| named.name.as_str());
    let names = names.collect::<Vec<_>>().join(", ");
    if names.is_empty() {
        return invalid(what).advice("use a kubeconfig with which kubectl works");
    }
    invalid(what).advice(format!("select one with context=NAME in the URL, such as {names}"))
}

fn from_pod() -> Result<Config> {
    if env::var_os("KUBERNETES_SERVICE_HOST").is_none() {
        return Err(invalid("there is no kubeconfig, and this process is not in a pod")
            .advice("set KUBECONFIG, create ~/.kube/config, or add kubeconfig=FILE to the URL"));
    }
    let mut config = Config::incluster().map_err(|error| {
        invalid(format!("the pod's service account cannot be used: {error}"))
            .advice("set automountServiceAccountToken to true in the pod, or provide a kubeconfig")
    })?;
    config.default_namespace = config.default_namespace.trim().to_owned();
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KUBECONFIG: &str = "
current-context: one
clusters: [{name: local, cluster: {server: 'https://127.0.0.1:1'}}]
users: [{name: user, user: {token: hunter2}}]
contexts:
- {name: one, context: {cluster: local, user: user}}
- {name: two, context: {cluster: local, user: user, namespace: second}}
";

    fn load(kubeconfig: &str, url: &str) -> Result<Config> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, kubeconfig).unwrap();
        let (selection, _) = parse_url(&format!("{url}&kubeconfig={}", file.path().display()))?;
        Ok(selection.load()?.config)
    }

    #[test]
    fn the_url_overrides_the_context_and_its_namespace() {
        for (url, namespace) in [
            ("kubernetes:?", "default"),
            ("kubernetes:?context=two", "second"),
            ("kubernetes://third?context=two", "third"),
            ("kubernetes://third/?namespace=third", "third"),
            ("kubernetes:?namespace=third", "third"),
        ] {
            assert_eq!(load(KUBECONFIG, url).unwrap().default_namespace, namespace, "{url}");
        }
    }

    #[test]
    fn a_bad_selection_is_rejected_with_advice_and_without_secrets() {
        let without_current = KUBECONFIG.replace("current-context: one", "");
        let broken = KUBECONFIG.replace("hunter2}", "hunter2");
        let mistyped = KUBECONFIG.replace("{token: hunter2}", "hunter2");
        for (kubeconfig, url, expected) in [
            (KUBECONFIG, "kubernetes:?context=three", "such as one, two"),
            (KUBECONFIG, "kubernetes:?context=", "context in the URL is empty"),
            (KUBECONFIG, "kubernetes://a?namespace=b", "two different namespaces"),
            (KUBECONFIG, "kubernetes://Upper?", "lowercase letters"),
            (KUBECONFIG, "kubernetes://a%2Fb?", "lowercase letters"),
            (KUBECONFIG, "kubernetes://user:hunter2@127.0.0.1:1?", "come from the kubeconfig"),
            (without_current.as_str(), "kubernetes:?", "no current context"),
            (broken.as_str(), "kubernetes:?", "is not a valid kubeconfig"),
            (mistyped.as_str(), "kubernetes:?", "is not a valid kubeconfig"),
        ] {
            let error = load(kubeconfig, url).unwrap_err();
            let text = format!("{error:?}");
            assert!(text.starts_with("Invalid") && text.contains(expected), "{url}: {text}");
            assert!(!text.contains("hunter2"), "{text}");
        }
    }
}
