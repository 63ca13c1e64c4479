//! Combines the TLS parameters of other drivers into one `sslmode`, so that no request for security is lost.

use super::invalid;
use super::translate::{Parameters, disagreement};
use crate::base::error::{Error, Result};
use crate::base::url::drivers::{FALSE, TRUE, TlsRule};

/// How much a parameter requires of the connection. Each level includes the ones before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Encrypted,
    VerifiedCertificate,
    VerifiedName,
}

/// The last mode that a URL sets under one name.
struct Mode {
    name: String,
    /// The mode as Tenure's `sslmode` spells it.
    value: String,
    /// Whether the parameter only turns TLS on, like `ssl=true`. Drivers combine that with any way to verify.
    is_switch: bool,
}

impl Mode {
    fn lets_server_choose(&self) -> bool {
        ["prefer", "preferred", "allow"].contains(&self.value.as_str())
    }

    /// Whether this mode leaves open what `other` decides, or means the same.
    fn permits(&self, other: &Mode) -> bool {
        self.value == other.value
            || self.lets_server_choose()
            || (self.is_switch && other.value != "disable")
            || (self.value == "require" && other.value == "verify-full")
    }
}

/// What the TLS parameters of a URL ask for. The strings are names of parameters, for messages.
#[derive(Default)]
pub(super) struct Security {
    modes: Vec<Mode>,
    required: Option<(Level, String)>,
    /// Whether a boolean such as `ssl=false` turns TLS off.
    is_switched_off: bool,
    /// A parameter that turns certificate verification off.
    unverified_by: Option<String>,
    /// A parameter that requires a verified certificate. Its own driver leaves the choice of TLS to the scheme, so the
    /// URL's port may not speak TLS.
    certificate_required_by: Option<String>,
    /// Whether sqlx wrote the URL. It always writes a mode, which is `prefer` if the application chose none.
    pub(super) is_from_sqlx: bool,
}

impl Security {
    pub(super) fn add(&mut self, rule: TlsRule, name: &str, value: &str) -> Result<()> {
        let word = value.to_ascii_lowercase().replace('_', "-").replace(' ', "");
        let is_true = || match word.as_str() {
            word if TRUE.contains(&word) => Ok(true),
            word if FALSE.contains(&word) => Ok(false),
            _ => Err(invalid(format!("{name} in the URL must be true or false"))),
        };
        match rule {
            TlsRule::Mode => self.add_mode(name, &word),
            TlsRule::Require if is_true()? => self.require(Level::Encrypted, name),
            TlsRule::Verify if is_true()? => self.require(Level::VerifiedCertificate, name),
            TlsRule::VerifyName if is_true()? => self.require(Level::VerifiedName, name),
            TlsRule::Verify => self.unverified_by = Some(name.to_owned()),
            TlsRule::SkipVerification if is_true()? => self.unverified_by = Some(name.to_owned()),
            TlsRule::CertificateRequirement if waives_certificate(&word) => {
                self.unverified_by = Some(name.to_owned());
            }
            TlsRule::PeerVerification if word != "full" => {
                return Err(invalid(format!("{name} in the URL must be FULL"))
                    .advice("remove it; use sslmode=verify-ca or verify=no to verify less"));
            }
            TlsRule::CertificateRequirement | TlsRule::PeerVerification => {
                self.certificate_required_by = Some(name.to_owned());
            }
            TlsRule::Negotiation if word == "direct" => self.require(Level::Encrypted, name),
            _ => {}
        }
        Ok(())
    }

    fn add_mode(&mut self, name: &str, word: &str) {
        let mut is_switch = TRUE.contains(&word);
        let mode = match word {
            // A switch that is off yields to every parameter that requires TLS, wherever that stands.
            word if FALSE.contains(&word) => {
                self.is_switched_off = true;
                self.modes.retain(|mode| !mode.lets_server_choose());
                return;
            }
            _ if is_switch => "verify-full",
            "disabled" => "disable",
            "required" | "verify-identity" | "strict" | r#"{"rejectunauthorized":true}"# => "verify-full",
            "no-verify"
            | "skip-verify"
            | "trust"
            | "accept-invalid-certs"
            | r#"{"rejectunauthorized":false}"# => {
                self.unverified_by = Some(name.to_owned());
                is_switch = true;
                "verify-full"
            }
            other => other,
        };
        // Released versions never let `ssl=false` override this spelling.
        if name.eq_ignore_ascii_case("tls") && ["prefer", "preferred", "allow"].contains(&mode) {
            self.require(Level::Encrypted, name);
        }
        self.modes.retain(|earlier| earlier.name != name);
        self.modes.push(Mode { name: name.to_owned(), value: mode.to_owned(), is_switch });
    }

    /// Rejects two names for the mode that contradict each other. Each driver reads only its own name, so either one
    /// may be what the user relies on.
    fn check_modes(&self) -> Result<()> {
        for one in &self.modes {
            if let Some(other) = self.modes.iter().find(|other| !one.permits(other) && !other.permits(one)) {
                return Err(disagreement(&one.name, &other.name));
            }
        }
        Ok(())
    }

    fn require(&mut self, level: Level, name: &str) {
        self.required = self.required.take().max(Some((level, name.to_owned())));
    }

    /// Sets `sslmode`, and records a rejection if the parameters contradict each other.
    pub(super) fn apply(self, parameters: &mut Parameters) {
        parameters.check_security(self.check_modes());
        // Without a mode, a server on another machine must present a valid certificate. That is stricter than `prefer`.
        let is_default = |mode: &&str| self.is_from_sqlx && ["prefer", "preferred"].contains(mode);
        let mode = self.modes.iter().map(|mode| mode.value.as_str()).rfind(|mode| !is_default(mode));
        let mode = mode.or(self.required.as_ref().map(|_| "verify-full"));
        let mode = mode.or(self.is_switched_off.then_some("disable"));
        if let Some(mode) = mode {
            parameters.set("sslmode", mode);
        }
        if let Some((required, name)) = &self.required {
            let offered = match mode {
                Some("disable") => None,
                _ if parameters.get("verify") == Some("no") => Some(Level::Encrypted),
                Some("verify-ca") => Some(Level::VerifiedCertificate),
                _ => Some(Level::VerifiedName),
            };
            if offered < Some(*required) {
                parameters.check_security(Err(contradicted(name)));
            }
        }
        if let Some(name) = &self.certificate_required_by
            && parameters.get("verify") == Some("no")
        {
            parameters.check_security(Err(contradicted(name)));
        }
        parameters.unverified_by = self.unverified_by;
        parameters.certificate_required_by = self.certificate_required_by;
    }
}

/// Whether a value of `ssl_cert_reqs` is Python's `CERT_NONE` or `CERT_OPTIONAL`, by name or by number.
fn waives_certificate(word: &str) -> bool {
    let name = word.rsplit("cert-").next().unwrap_or(word);
    ["", "none", "optional", "1"].contains(&name) || FALSE.contains(&name)
}

fn contradicted(name: &str) -> Error {
    invalid(format!("{name} in the URL asks for more security than its other TLS parameters allow"))
        .advice("remove the parameter that you do not want")
}
