//! Reads the log of a job.

/// How many lines of a log explain one failure.
const EXCERPT_LINES: usize = 40;
const EXCERPT_WIDTH: usize = 400;

/// The results of a job's tests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) passed: u64,
    pub(super) failed: u64,
    /// The cases of the conformance suite that an engine cannot run.
    pub(super) omitted: u64,
    /// The tests that were ignored for any other reason.
    pub(super) skipped: u64,
}

impl Counts {
    /// Adds up all lines such as `test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured`.
    pub(super) fn read(log: &str) -> Counts {
        let sum = |word: &str| -> u64 {
            let summaries = log.lines().filter(|line| line.starts_with("test result: "));
            summaries
                .filter_map(|line| line.split_once(word)?.0.rsplit(' ').next()?.parse::<u64>().ok())
                .sum()
        };
        let omitted = log.matches("(omitted: ").count() as u64;
        let skipped = sum(" ignored").saturating_sub(omitted);
        Counts { passed: sum(" passed"), failed: sum(" failed"), omitted, skipped }
    }
}

pub(crate) fn failed_tests(log: &str) -> Vec<&str> {
    let names = log.lines().filter_map(|line| line.strip_prefix("test ")?.strip_suffix("... FAILED"));
    // The suite's harness puts a kind in brackets before the name.
    names.map(|name| name.rsplit_once("] ").map_or(name, |(_, name)| name).trim()).collect()
}

/// Returns each failed test with the start of its output. If no test has failed, it returns the compiler's first error,
/// or else the end of the log.
pub(super) fn explain_failure(log: &str) -> String {
    let failed = failed_tests(log);
    if failed.is_empty() {
        let error = log.lines().position(|line| line.starts_with("error"));
        let end = log.lines().count().saturating_sub(EXCERPT_LINES);
        return quote(log.lines().skip(error.map_or(end, |error| error.min(end))).take(EXCERPT_LINES));
    }
    let explain = |name: &&str| {
        let headings = [format!("---- {name} stdout ----"), format!("---- {name} ----")];
        let rest = log.lines().skip_while(|line| !headings.iter().any(|heading| line == heading)).skip(1);
        let own = rest.take_while(|line| !line.starts_with("---- ") && *line != "failures:");
        format!("\ntest {name} ... FAILED{}", quote(own.take(EXCERPT_LINES)))
    };
    failed.iter().map(explain).collect()
}

fn quote<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    lines.filter(|line| !line.is_empty()).map(|line| format!("\n  | {line:.EXCERPT_WIDTH$}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &str = "\
test a ... ok
test b ... FAILED
test [alone] c   ... FAILED
test d ... ignored (omitted: no clock)
test e ... ignored
---- a stdout ----
harmless
failures:
---- b stdout ----
first cause
---- c ----
second cause
failures:
    b
    c
test result: FAILED. 1 passed; 2 failed; 2 ignored; 0 measured; 0 filtered out
";

    #[test]
    fn an_omitted_case_is_not_a_skipped_test() {
        assert_eq!(Counts::read(LOG), Counts { passed: 1, failed: 2, omitted: 1, skipped: 1 });
    }

    #[test]
    fn a_failure_is_explained_by_its_own_output_or_the_first_error_or_the_end_of_the_log() {
        let expected = "\ntest b ... FAILED\n  | first cause\ntest c ... FAILED\n  | second cause";
        assert_eq!(explain_failure(LOG), expected);
        let gap = "\n".repeat(100);
        assert_eq!(explain_failure(&format!("start{gap}error: cause{gap}end")), "\n  | error: cause");
        assert_eq!(explain_failure(&format!("start{gap}end")), "\n  | end");
    }
}
