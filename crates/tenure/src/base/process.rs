//! The label by which other clients and operators recognize this process.

/// Returns `<pid>@<host>`. Each character of the host that `is_allowed` rejects becomes `_`.
pub(crate) fn escaped_label(is_allowed: impl Fn(char) -> bool) -> String {
    let host = super::platform::host_name().replace(|character| !is_allowed(character), "_");
    format!("{}@{host}", std::process::id())
}

/// Returns the label for a store that keeps it in a separate field.
#[cfg(any(
    feature = "cas",
    feature = "mysql",
    feature = "postgres",
    feature = "sqlite",
    feature = "zookeeper"
))]
pub(crate) fn label() -> String {
    escaped_label(|_| true)
}

/// Returns the label for a store that keeps it inside a name or a value. It is ASCII, and contains no separator.
#[cfg(any(feature = "etcd", feature = "redis-plain"))]
pub(crate) fn plain_label() -> String {
    escaped_label(is_plain)
}

fn is_plain(character: char) -> bool {
    character.is_ascii_alphanumeric() || "._-".contains(character)
}

/// Returns whether this is the label of this process, in either form.
pub(crate) fn is_own_label(label: &str) -> bool {
    label == escaped_label(|_| true) || label == escaped_label(is_plain)
}

/// Returns whether a label has the ID of this process. A process on another host can have the same ID.
pub(crate) fn has_own_pid(label: &str) -> bool {
    label.starts_with(&format!("{}@", std::process::id()))
}
