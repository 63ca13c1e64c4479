use super::*;

fn parse(text: &str) -> Crontab {
    Crontab::parse(text, Ok("America/Los_Angeles".to_owned()))
}

fn problems(crontab: &Crontab) -> Vec<String> {
    let show = |problem: &Problem| {
        format!("{} {}: {}", problem.line, if problem.is_error { "E" } else { "W" }, problem.text)
    };
    crontab.problems.iter().map(show).collect()
}

#[track_caller]
fn only_problem(text: &str) -> String {
    let [problem] = problems(&parse(text)).try_into().unwrap();
    problem
}

#[test]
fn variables_and_the_zone_apply_to_the_jobs_below_them() {
    let crontab = parse(
        "# tenure: a\n0 2 * * * one\n\nCRON_TZ = \"Europe/Berlin\"\nSHELL=/bin/bash\nA=' x=y '\nB=\n\
         #Tenure : 'b c' --catch-up 6h --retry-failed\n# m h dom mon dow command\n\t@daily\t two  # three \n",
    );
    assert_eq!(problems(&crontab), [""; 0]);
    let [first, second] = &crontab.jobs[..] else { panic!("there must be two jobs") };
    assert_eq!(first.schedule.to_string(), "0 2 * * * America/Los_Angeles");
    assert_eq!((first.catch_up.as_secs(), first.retry_failed, first.variables.len()), (300, false, 1));
    assert!(first.arguments.ends_with(&["a", "--", "/bin/sh", "-c", "one"].map(str::to_owned)));
    assert_eq!(second.schedule.to_string(), "@daily Europe/Berlin");
    assert_eq!((second.key.as_str(), second.catch_up.as_secs(), second.retry_failed), ("b c", 21_600, true));
    assert!(second.arguments.ends_with(&["/bin/bash", "-c", "two  # three"].map(str::to_owned)));
    assert_eq!((&*second.variables["A"], &*second.variables["B"]), (" x=y ", ""));
}

#[test]
fn only_the_backslash_before_a_percent_sign_is_removed() {
    let crontab = parse(
        r"# tenure: a
@daily date +\%F \\ \n \\\%",
    );
    assert_eq!(crontab.jobs[0].arguments.last().unwrap(), r"date +%F \\ \n \\%");
}

#[test]
fn a_job_that_could_be_misread_is_an_error() {
    for (line, part) in [
        ("0 2 * * * date +%F", r"write % as \%"),
        (r"0 2 * * * echo \\%", r"write % as \%"),
        ("@reboot start", "@reboot names no time"),
        ("0 0 2 * * * job", "sixth field"),
        ("0 0 2 ? * MON-FRI job", "sixth field"),
        ("0 0 2 * * ? job", "sixth field"),
        ("*/5 * * * * 2027 job", "sixth field"),
        ("@every 5m job", "the known names are"),
        ("@daily root job", "\"root\" is a user"),
        ("0 2 * * job now", "the day of the week"),
        ("0 2 30 2 * job", "no date matches"),
        ("0 2 * * *", "and then a command"),
        ("0 2 * * * # job", "nor a comment"),
        ("0 2 * * * -n job", "an option of cron"),
        ("0 2 * * * job \\", "backslash"),
    ] {
        let problem = only_problem(&format!("# tenure: a\n{line}\n"));
        assert!(problem.starts_with("2 E: ") && problem.contains(part), "{line}: {problem}");
        assert!(!problem.contains("Los_Angeles"), "{problem}");
    }
}

#[test]
fn other_lines_are_reported_without_their_secrets() {
    for (line, start) in [
        ("export A=hunter2", "1 E: a line must be"),
        ("  --password hunter2", "1 E: a line must be"),
        ("A=\"hunter2\" # note", "1 E: a value that begins with a quote"),
        ("A=hunter2\u{fffd}", "1 E: the line is not UTF-8"),
        ("\0#\0 \0h\0u\0n\0t\0e\0r\0", "1 E: the line is not UTF-8"),
        ("# old\r0 2 * * * hunter2", "1 E: the line is not UTF-8"),
        ("CRON_TZ=Mars/Olympus", "1 E: there is no time zone"),
        ("CRON_TZ=UTC 0 2 * * * hunter2", "1 E: CRON_TZ must be alone"),
        ("TZ=UTC 0 2 * * * hunter2", "1 E: TZ must be alone"),
        ("SHELL=/no/such/shell", "1 W: this machine has no such shell"),
        ("SHELL=/bin/bash -e", "1 E: SHELL must be"),
        ("# tenure: b", "1 E: no job follows"),
        ("MAILTO=hunter2@example.com", "1 W: no mail is sent"),
        ("TZ=Europe/Berlin", "3 E: the schedule is in America/Los_Angeles, because TZ applies only inside"),
        ("PATH=/opt/hunter2:$PATH", "1 W: as in cron"),
        ("RANDOM_DELAY=5", "1 W: RANDOM_DELAY is ignored"),
        ("TENURE_URL=redis://:hunter2@h", "1 W: this variable applies only"),
    ] {
        let problem = only_problem(&format!("{line}\n# tenure: a\n@daily job\n"));
        assert!(problem.starts_with(start) && !problem.contains("hunter2"), "{line}: {problem}");
    }
    assert!(only_problem("# tenure: a\n@daily gr\u{fffd}n").starts_with("2 E: the line is not UTF-8"));
    assert!(only_problem("# tenure: a\n@daily job\nCRON_TZ=UTC").starts_with("3 E: CRON_TZ applies only"));
    for zones in ["TZ=US/Pacific", "TZ=Asia/Tokyo\nCRON_TZ=UTC"] {
        assert_eq!(problems(&parse(&format!("{zones}\n# tenure: a\n@daily job"))), [""; 0], "{zones}");
    }
    for schedule in ["*/90 * * * *", "0 1,2-23/48 * * *"] {
        assert!(only_problem(&format!("# tenure: a\n{schedule} job")).starts_with("2 W: a step restarts"));
    }
}

#[test]
fn a_wrong_comment_is_an_error_on_its_own_line() {
    for (comment, part) in [
        ("", "must begin with the job's key"),
        ("--max-hold 2h", "must begin with the job's key"),
        ("a b", "unexpected argument 'b'"),
        ("'a", "not closed"),
        ("a --force", "\"--force\" is not an option"),
        ("a --tz=UTC", "\"--tz\" is not an option"),
        ("a -- other", "\"--\" is not an option"),
        ("a -h", "unexpected argument '-h'"),
        ("a --max-hold 2", "--max-hold"),
        ("a --catch-up 500ms", "at least 1s"),
        ("a --grace 20s", "a third of the TTL"),
        ("redis://:hunter2@h", "must not be an engine URL"),
    ] {
        let problem = only_problem(&format!("# tenure: {comment}\n@daily job\n"));
        assert!(problem.starts_with("1 E: ") && problem.contains(part), "{comment}: {problem}");
    }
    let repeated = only_problem("# tenure: a\n@daily one\n# tenure: a\n@daily two\n");
    assert!(repeated.starts_with("3 E: the key \"a\" is already used on line 1"), "{repeated}");
}

#[test]
fn a_disabled_job_keeps_its_key() {
    let problem = only_problem("# tenure: old\n#0 2 * * * old\n0 3 * * * new\n");
    assert!(problem.starts_with("3 E: the job has no key"), "{problem}");
}

#[test]
fn no_key_is_guessed() {
    let crontab = parse("@daily php artisan schedule:run\n@daily /app/backup\n");
    assert_eq!(problems(&crontab), [1, 2].map(|line| format!("{line} E: {MISSING_KEY}")));
}

#[test]
fn an_unknown_zone_of_the_machine_matters_only_without_cron_tz() {
    let unknown = |text| problems(&Crontab::parse(text, Err("unknown".to_owned())));
    assert_eq!(unknown("# tenure: a\n@daily job"), ["2 E: unknown"]);
    assert_eq!(unknown("CRON_TZ=UTC\n# tenure: a\n@daily job"), [""; 0]);
}

#[test]
fn reading_ends_at_a_limit() {
    let jobs =
        |count| (0..count).map(|number| format!("# tenure: k{number}\n@daily /job\n")).collect::<String>();
    assert_eq!(parse(&jobs(MAX_JOBS)).problems, []);
    assert!(only_problem(&jobs(5 * MAX_JOBS)).starts_with("2002 E: a crontab must have at most 1000 jobs"));
    let variables: String = (0..5000).map(|number| format!("A{number}=1\n")).collect();
    assert!(only_problem(&variables).contains("at most 1000 variables"));
    assert!(parse(&"x\n".repeat(100_000)).problems.len() < 2 * MAX_ERRORS);
    assert!(only_problem(&"x".repeat(20_000)).contains("16 KiB"));
}
