//! Turns one context of a kubeconfig into a configuration.
//!
//! `kube`'s own conversion chooses the proxy differently than `kubectl` does. It applies `NO_PROXY` to `proxy-url`,
//! fails if that variable has an empty entry, and applies `HTTPS_PROXY` to the loopback addresses.

use std::env;
use std::net::IpAddr;
use std::path::PathBuf;

use http::Uri;
use hyper_util::client::proxy::matcher::Matcher;
use kube::Config;
use kube::config::{Context, ExecAuthCluster, Kubeconfig, KubeconfigError};

/// Reads the file of the certificate authority, so it blocks.
pub(crate) fn config_of(kubeconfig: &Kubeconfig, context: &Context) -> Result<Config, KubeconfigError> {
    let cluster = kubeconfig.clusters.iter().find(|named| named.name == context.cluster);
    let cluster = cluster.and_then(|named| named.cluster.as_ref());
    let cluster = cluster.ok_or_else(|| KubeconfigError::LoadClusterOfContext(context.cluster.clone()))?;
    let server = cluster.server.as_ref().ok_or(KubeconfigError::MissingClusterUrl)?;
    let mut config = Config::new(server.parse().map_err(KubeconfigError::ParseClusterUrl)?);
    if let Some(namespace) = context.namespace.as_ref().filter(|namespace| !namespace.is_empty()) {
        config.default_namespace.clone_from(namespace);
    }
    let proxy = cluster.proxy_url.clone().or_else(|| proxy_from_environment(&config.cluster_url));
    config.proxy_url = proxy.map(|url| url.parse()).transpose().map_err(KubeconfigError::ParseProxyUrl)?;
    config.accept_invalid_certs = cluster.insecure_skip_tls_verify.unwrap_or(false);
    config.tls_server_name.clone_from(&cluster.tls_server_name);

    // This form of the cluster has the authority's contents, whether they are inline or in a file.
    let loaded = ExecAuthCluster::try_from(cluster)?;
    config.root_cert = loaded.certificate_authority_data.as_deref().map(certificates).transpose()?;
    let has_certificates = config.root_cert.as_ref().is_some_and(|certificates| !certificates.is_empty());
    if has_certificates && cluster.certificate_authority_data.is_none() {
        // A pipe cannot be read again.
        let path = cluster.certificate_authority.as_ref().map(PathBuf::from);
        config.root_cert_file = path.filter(|path| path.is_file());
    }

    // As for `kubectl`, a missing user is anonymous.
    let user = kubeconfig.auth_infos.iter().find(|named| Some(&named.name) == context.user.as_ref());
    config.auth_info = user.and_then(|named| named.auth_info.clone()).unwrap_or_default();
    if let Some(plugin) = config.auth_info.exec.as_mut().filter(|plugin| plugin.provide_cluster_info) {
        plugin.cluster = Some(loaded);
    }
    Ok(config)
}

fn certificates(bundle: &[u8]) -> Result<Vec<Vec<u8>>, KubeconfigError> {
    let sections = pem::parse_many(bundle).map_err(KubeconfigError::ParseCertificates)?;
    let certificates = sections.into_iter().filter(|section| section.tag() == "CERTIFICATE");
    Ok(certificates.map(pem::Pem::into_contents).collect())
}

/// Returns `HTTPS_PROXY`, unless the server has a loopback address or is in `NO_PROXY`.
fn proxy_from_environment(server: &Uri) -> Option<String> {
    let host = server.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    if is_loopback || Matcher::from_env().intercept(server).is_none() {
        return None;
    }
    ["HTTPS_PROXY", "https_proxy"]
        .into_iter()
        .find_map(|name| env::var(name).ok().filter(|url| !url.is_empty()))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const EXPECTED_PROXY: &str = "TENURE_EXPECTED_PROXY";

    fn proxy_of(fields: &str) -> String {
        let text = format!("clusters: [{{name: c, cluster: {{server: 'https://api.test', {fields}}}}}]");
        let context = Context { cluster: "c".to_owned(), ..Context::default() };
        let config = config_of(&Kubeconfig::from_yaml(&text).unwrap(), &context).unwrap();
        config.proxy_url.map(|url| url.to_string()).unwrap_or_default()
    }

    /// A test cannot change its own environment, so this one starts itself again. It opens no connection.
    #[test]
    fn no_proxy_may_have_empty_entries_and_does_not_affect_proxy_url() {
        if let Ok(expected) = env::var(EXPECTED_PROXY) {
            assert_eq!(proxy_of(""), expected);
            assert_eq!(proxy_of("proxy-url: 'http://127.0.0.1:2'"), "http://127.0.0.1:2/");
            return;
        }
        let proxy = "http://127.0.0.1:1/";
        for (no_proxy, expected) in [("api.test", ""), (",api.test", ""), ("other.test,", proxy)] {
            let mut child = Command::new(env::current_exe().unwrap());
            child.arg("no_proxy_may_have_empty_entries");
            child.envs([("HTTPS_PROXY", proxy), ("NO_PROXY", no_proxy), (EXPECTED_PROXY, expected)]);
            let printed = String::from_utf8(child.output().unwrap().stdout).unwrap();
            assert!(printed.contains(" 1 passed"), "NO_PROXY={no_proxy}: {printed}");
        }
    }
}
