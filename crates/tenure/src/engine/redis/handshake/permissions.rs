//! Turns a server's ACL errors into errors that name the missing permission.

use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::redis::lock::names;
use crate::engine::redis::options::Options;
use crate::engine::redis::resp::{self, Value};
use crate::engine::redis::server_error::server_error;

fn missing_permission(command: &str, rule: &str, server_text: &str) -> Error {
    Error::new(ErrorKind::Denied, format!("the user may not use {command}: {}", server_text.escape_debug()))
        .advice(format!("run ACL SETUSER <name> {rule}"))
}

/// Returns the ACL rule that would fix an error: a key pattern, a channel pattern, or the command itself.
fn acl_rule(prefix: &str, command: &str, server_text: &str) -> String {
    // Only the text after the verb counts, because the user's name may also contain "key" or "channel".
    let object = ["access ", "publish to "].iter().find_map(|verb| server_text.split_once(verb));
    let object = object.map_or("", |(_, object)| object);
    if object.contains("key") {
        format!("~{prefix}tenure:*")
    } else if object.contains("channel") {
        format!("&{prefix}tenure:*")
    } else {
        format!("+{}", command.to_lowercase())
    }
}

/// Checks the reply of the probe script, which reports the first command that failed and the server's error.
pub(crate) fn check_probe(prefix: &str, reply: Value) -> Result<()> {
    let reply = check_permitted(prefix, reply, "EVAL")?;
    let text = reply.lossy();
    let Some((command, server_text)) = text.split_once(' ') else { return Ok(()) };
    // A temporary error (out of memory, a replica, a failed save) is not a missing permission.
    let error = server_error(server_text);
    if error.kind() != ErrorKind::Denied {
        return Err(error);
    }
    Err(missing_permission(command, &acl_rule(prefix, command, server_text), server_text))
}

/// Returns the command that asks a cluster node whether it permits renewals. Each node has its own users, and the probe
/// script reaches only one node.
pub(super) fn may_renew(prefix: &str) -> Vec<u8> {
    let source = include_bytes!("../lua/permissions/may_renew.lua");
    resp::command(&[b"EVAL", source, b"0", &names::unused(prefix)])
}

/// Checks the reply to [`may_renew`].
pub(super) fn check_node_renews(options: &Options, reply: &Value) -> Result<()> {
    // An error means that the node cannot tell.
    if !matches!(reply, Value::Text(_)) {
        return Ok(());
    }
    let command = reply.lossy();
    // The server does not say whether it denies the command or the name.
    let rule = format!("+{} ~{}tenure:*", command.to_lowercase(), options.prefix);
    Err(missing_permission(&command, &rule, &format!("renewals on {} need it", options.address())))
}

/// Checks the reply to a command that the user must be permitted to run.
pub(crate) fn check_permitted(prefix: &str, reply: Value, command: &str) -> Result<Value> {
    match reply {
        Value::Error(text) if text.starts_with("NOPERM") => {
            Err(missing_permission(command, &acl_rule(prefix, command, &text), &text))
        }
        reply => reply.accepted(),
    }
}
