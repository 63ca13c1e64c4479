//! The scripts that a release broke also pass with the release for which they were written.

use std::process::Command;

use crate::releases;
use crate::support::Launch;

#[test]
fn the_uses_of_a_metrics_file_pass_with_their_own_release() {
    let folder = tempfile::tempdir().unwrap();
    let mut shell = Command::new("sh");
    shell
        .args(["-c", include_str!("../../support/earlier_metrics.sh")])
        .arg(releases::program("ec28f570", "tenure"));
    shell.current_dir(&folder).exits(0);
}
