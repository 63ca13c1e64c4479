//! What a test sees of a running program: its output, its log, and its use of resources.

use std::fs::{self, File};
use std::io::Read as _;
use std::process::{Command, Stdio};

use tempfile::NamedTempFile;

use crate::log::Log;

pub(crate) struct Process {
    pub(crate) name: String,
    pub(crate) id: u32,
    pub(crate) log: Log,
    output: File,
    /// The output and the log so far.
    text: String,
}

impl Process {
    /// Redirects the streams of a command. The caller starts it, and sets the ID.
    pub(crate) fn watching(name: &str, command: &mut Command) -> Process {
        let output = NamedTempFile::new().unwrap();
        let log = Log::new();
        command.stdin(Stdio::null()).stdout(output.reopen().unwrap()).stderr(log.writer());
        Process { name: name.to_owned(), id: 0, log, output: output.into_file(), text: String::new() }
    }

    pub(crate) fn text(&mut self) -> &str {
        self.output.read_to_string(&mut self.text).unwrap();
        self.text += &self.log.take_text();
        &self.text
    }

    /// Counts the descriptors and threads of the process and its children, such as Python's helper.
    pub(crate) fn usage(&self) -> [(String, usize); 2] {
        let id = self.id.to_string();
        let entries =
            |id: &str, folder| fs::read_dir(format!("/proc/{id}/{folder}")).into_iter().flatten().flatten();
        let children: String =
            entries(&id, "task").flat_map(|task| fs::read_to_string(task.path().join("children"))).collect();
        [("descriptors", "fd"), ("threads", "task")].map(|(what, folder)| {
            let count = children.split_whitespace().chain([&*id]).map(|id| entries(id, folder).count()).sum();
            (format!("{what} of {}", self.name), count)
        })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let name = self.name.clone();
            let lines: Vec<&str> = self.text().lines().collect();
            eprintln!("--- {name} ends with:\n{}", lines[lines.len().saturating_sub(8)..].join("\n"));
        }
    }
}
