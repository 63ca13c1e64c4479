//! The guide's script that sends a failure to a person.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;

use super::*;

/// Accepts one request, and returns its body.
fn receive(service: &TcpListener) -> String {
    let mut connection = BufReader::new(service.accept().unwrap().0);
    let head: Vec<String> =
        (&mut connection).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("Content-Length: ")).unwrap();
    let mut body = vec![0; length.parse().unwrap()];
    connection.read_exact(&mut body).unwrap();
    write!(connection.get_mut(), "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").unwrap();
    String::from_utf8(body).unwrap()
}

#[test]
fn the_documented_script_sends_the_key_and_the_last_lines_of_a_failed_job() {
    let setup = Setup::new();
    let service = TcpListener::bind("127.0.0.1:0").unwrap();
    let page = include_str!("../../../../../docs/guides/scheduled-jobs.md");
    setup.install("report-failure", page.split("```bash\n").nth(1).unwrap().split("```").next().unwrap());
    let settings = format!(
        "SHELL={}\nALERT_URL=http://{}\nno_proxy=*\nTMPDIR={}\n",
        setup.file("report-failure").display(),
        service.local_addr().unwrap(),
        setup.file(".").display()
    );
    let jobs = [
        due("well", "echo fine"),
        due("fails", "seq 30; echo broken >&2; exit 3"),
        due("hangs --max-hold 2s", "echo waiting; sleep 600"),
    ];
    setup.write("crontab", settings + &jobs.concat());
    let run = |key| cron(&setup, &["--engine", &setup.url(), "--run", key]).launch();

    run("well").exits(0).prints("fine\n");
    let failing = run("fails");
    let last_lines: String = (12..=30).map(|number| format!("{number}\n")).collect();
    assert_eq!(receive(&service), format!("fails failed with exit status 3\n{last_lines}broken\n"));
    failing.exits(3).shows("1\n2\n");
    let _hanging = run("hangs");
    assert!(receive(&service).starts_with("hangs failed with exit status 143\nwaiting\n"));
}
