//! Words the library's errors for users of the command, who do not know its Rust API.

use tenure::Error;

/// Advice that names a Rust item, and its replacement.
const ADVICE: [(&str, &str); 5] = [
    (" (change_zone in Rust)", ""),
    ("rewind the job once", "pass --rewind once"),
    ("rewind the job if", "pass --rewind if"),
    ("create it with Fence::create, or run:", "run:"),
    ("the name in View::physical", "the name that `tenure who --physical` shows"),
];

/// Returns the message of an error, with its operation in plain words.
pub(crate) fn describe(error: &Error) -> String {
    let mut text = error.to_string();
    if let Some(method) = error.context().operation
        && let Some(rest) = text.strip_prefix(method)
    {
        text = format!("{}{rest}", plain_name(method));
    }
    ADVICE.iter().fold(text, |text, (rust, plain)| text.replace(rust, plain))
}

/// The name of the operation that a method performs. Variants of a method differ only in how long they wait.
fn plain_name(method: &str) -> String {
    let method = method.trim_start_matches("try_").trim_end_matches("_within").trim_end_matches("_retrying");
    match method {
        "extend" => "renew",
        "force_release" => "release",
        "once" | "begin" => "cannot start the job",
        "job_status" => "read the record of",
        "forget_job" => "cannot forget",
        "write_record" | "succeed" | "fail" | "record_success" | "record_failure" => "record the run of",
        "abandon" => "withdraw the run of",
        "time" => "read the clock for",
        other => other,
    }
    .replace('_', " ")
}

#[cfg(test)]
mod tests {
    use tenure::{ErrorKind, Key};

    use super::*;

    #[test]
    fn a_method_is_named_by_what_it_does_and_the_key_is_unchanged() {
        for (method, plain) in [
            ("acquire_within", "acquire"),
            ("try_acquire", "acquire"),
            ("campaign_retrying", "campaign"),
            ("force_release", "release"),
            ("write_record", "record the run of"),
            ("connect", "connect"),
        ] {
            let key = Key::new("try_acquire").unwrap();
            let error = Error::new(ErrorKind::Unavailable, "no reply").operation(method).key(&key);
            assert_eq!(describe(&error), format!("{plain} \"try_acquire\": no reply"));
        }
    }
}
