//! Reads a node's two secrets from its environment.

use std::env;

use tenure_seckill::http::Secrets;

use crate::Result;

const BUYERS: &str = "SECKILL_SECRET";
const ADMIN: &str = "SECKILL_ADMIN_TOKEN";
pub(super) const VARIABLES: [&str; 2] = [BUYERS, ADMIN];
/// Every buyer holds a message and its signature, and could therefore guess a shorter secret offline.
const MIN_BYTES: usize = 16;
const REMEDY: &str = "create each value with `openssl rand -hex 32`";

pub(super) fn from_environment() -> Result<Secrets> {
    let buyers = read(BUYERS)?;
    let admin = read(ADMIN)?;
    if Secrets::unwrapped(&buyers) == Secrets::unwrapped(&admin) {
        return Err(format!("{BUYERS} and {ADMIN} must differ; {REMEDY}").into());
    }
    Ok(Secrets { buyers: Some(buyers), admin: Some(admin) })
}

/// Fails if a secret is set, because its owner expects the node to check it.
pub(super) fn for_development() -> Result<Secrets> {
    if let Some(name) = VARIABLES.into_iter().find(|name| is_set(name)) {
        return Err(format!(
            "{name} is set, but --dev lets any client act as any buyer or as the operator; remove --dev, or unset \
             {BUYERS} and {ADMIN}"
        )
        .into());
    }
    tracing::warn!(
        "DEVELOPMENT MODE: any client can act as any buyer or as the operator. Never expose this node."
    );
    Ok(Secrets { buyers: None, admin: None })
}

fn is_set(name: &str) -> bool {
    env::var_os(name).is_some_and(|value| !Secrets::unwrapped(&value.to_string_lossy()).is_empty())
}

fn read(name: &str) -> Result<String> {
    if !is_set(name) {
        return Err(format!("set {BUYERS} and {ADMIN}, or pass --dev to try the service without them").into());
    }
    match env::var(name) {
        Ok(secret) if Secrets::unwrapped(&secret).len() >= MIN_BYTES => Ok(secret),
        _ => Err(format!("{name} must be a text of at least {MIN_BYTES} bytes; {REMEDY}").into()),
    }
}
