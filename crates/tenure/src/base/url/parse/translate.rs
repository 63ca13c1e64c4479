//! Translates the parameters of a URL into Tenure's, by the tables of [`drivers`].

use percent_encoding::percent_decode_str;

use super::invalid;
use super::security::Security;
use crate::base::error::{Error, Result};
use crate::base::url::drivers::{self, Rule};

/// The parameters that select where the locks are, who takes them, or how the server is authenticated.
const SELECTORS: [&str; 11] = [
    "host",
    "port",
    "socket",
    "master",
    "db",
    "dbname",
    "user",
    "sentinel_user",
    "prefix",
    "ca",
    "channel_binding",
];

/// One of the [`SELECTORS`] under one name, with the last value that the URL gives it under that name.
#[derive(Clone)]
struct Selector {
    own: &'static str,
    written: String,
    value: String,
}

/// The parameters of a URL, under Tenure's names.
#[derive(Clone, Default)]
pub(super) struct Parameters {
    values: Vec<(String, String)>,
    selectors: Vec<Selector>,
    /// The names that no table has, with their positions in the URL. Each must be a parameter of the engine.
    pub(super) untranslated: Vec<(usize, String)>,
    /// The name of another driver's parameter that turns certificate verification off.
    pub(super) unverified_by: Option<String>,
    /// The name of a parameter that requires a verified certificate, but does not turn TLS on.
    pub(super) certificate_required_by: Option<String>,
    /// The first reason why no engine may use this URL.
    pub(super) rejection: Option<Error>,
    /// The first such reason that concerns security.
    pub(super) security_rejection: Option<Error>,
}

impl Parameters {
    pub(super) fn read(scheme: &str, query: &str) -> Parameters {
        let mut parameters = Parameters::default();
        let mut security = Security::default();
        let mut settings = Vec::new();
        for (index, part) in query.split('&').filter(|part| !part.is_empty()).enumerate() {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let (name, value) = (decode(name), decode(value));
            security.is_from_sqlx |= name == "statement-cache-capacity";
            if let Some(setting) = sqlx_setting(scheme, &name) {
                settings.push(server_option(setting, &value));
                continue;
            }
            match drivers::rule(scheme, &name) {
                None => {
                    parameters.set_as(&name, &name, &value);
                    parameters.untranslated.push((index, name));
                }
                // sqlx writes the path of a certificate as `file: PATH`.
                Some(Rule::Rename(own @ ("ca" | "cert" | "key"))) => {
                    parameters.set_as(own, &name, value.strip_prefix("file: ").unwrap_or(&value));
                }
                Some(Rule::Rename(own)) => parameters.set_as(own, &name, &value),
                Some(Rule::Setting(setting)) => settings.push(server_option(setting, &value)),
                Some(Rule::Tls(rule)) => parameters.check_security(security.add(rule, &name, &value)),
                Some(rule) if drivers::concerns_security(&name) => {
                    parameters.check_security(rule.check(&name, &value));
                }
                Some(rule) => parameters.check(rule.check(&name, &value)),
            }
        }
        if !settings.is_empty() {
            let options = parameters.get("options").map(str::to_owned);
            parameters.set("options", &options.into_iter().chain(settings).collect::<Vec<_>>().join(" "));
        }
        security.apply(&mut parameters);
        let agreement = parameters.check_selectors();
        parameters.check(agreement);
        parameters
    }

    /// Sets the parameter `own`, which the URL calls `written`.
    fn set_as(&mut self, own: &str, written: &str, value: &str) {
        self.set(own, value);
        if let Some(own) = SELECTORS.into_iter().find(|selector| *selector == own) {
            self.selectors.retain(|selector| selector.written != written);
            // A file may follow a provider's `sslrootcert=system`, because it only narrows what is trusted.
            if own == "ca" {
                self.selectors.retain(|selector| selector.own != own || selector.value != "system");
            }
            self.selectors.push(Selector { own, written: written.to_owned(), value: value.to_owned() });
        }
    }

    /// Rejects two names for one selector with different values. Each driver reads only its own name, so clients that
    /// share the URL could lock in different places. The names are in a table, so the message can show them.
    fn check_selectors(&self) -> Result<()> {
        for one in &self.selectors {
            if let Some(other) =
                self.selectors.iter().find(|other| other.own == one.own && other.value != one.value)
            {
                return Err(disagreement(&one.written, &other.written));
            }
        }
        Ok(())
    }

    /// Returns the other names under which the URL has one of the [`SELECTORS`].
    pub(super) fn aliases(&self, own: &str) -> Vec<String> {
        let aliases = self.selectors.iter().filter(|selector| selector.own == own && selector.written != own);
        aliases.map(|selector| selector.written.clone()).collect()
    }

    /// Returns the last value of a parameter.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.all(name).pop()
    }

    pub(super) fn all(&self, name: &str) -> Vec<&str> {
        self.values.iter().filter(|(known, _)| known == name).map(|(_, value)| value.as_str()).collect()
    }

    pub(super) fn without_login(&self) -> impl Iterator<Item = &(String, String)> {
        self.values.iter().filter(|(name, _)| name != "user" && name != "password")
    }

    pub(super) fn set(&mut self, name: &str, value: &str) {
        self.values.push((name.to_owned(), value.to_owned()));
    }

    /// Records the error of a check, unless an earlier check has failed.
    pub(super) fn check(&mut self, result: Result<()>) {
        self.rejection = self.rejection.take().or(result.err());
    }

    /// Like [`check`](Parameters::check), for a request for security.
    pub(super) fn check_security(&mut self, result: Result<()>) {
        self.check(result.clone());
        self.security_rejection = self.security_rejection.take().or(result.err());
    }
}

/// Returns the error for two names of one parameter that have different values.
pub(super) fn disagreement(one: &str, other: &str) -> Error {
    invalid(format!("{one} and {other} in the URL mean the same, but have different values"))
        .advice("remove one of the two")
}

fn decode(text: &str) -> String {
    percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned()
}

/// Returns the name of the PostgreSQL setting in sqlx's `options[NAME]`.
fn sqlx_setting<'a>(scheme: &str, name: &'a str) -> Option<&'a str> {
    let setting = name.strip_prefix("options[")?.strip_suffix(']')?;
    let is_name = setting.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.".contains(&byte));
    (scheme.starts_with("postgres") && is_name).then_some(setting)
}

/// Writes a setting for PostgreSQL's `options`, which the server splits at unescaped whitespace.
fn server_option(setting: &str, value: &str) -> String {
    let mut option = format!("-c {setting}=");
    for character in value.chars() {
        if character == '\\' || character.is_whitespace() {
            option.push('\\');
        }
        option.push(character);
    }
    option
}
