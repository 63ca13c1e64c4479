//! The commands of an operator, run as a privileged user against a primary that was demoted.

use tenure_lab::server::MariadbServer;

use super::superuser_url;
use crate::support::{Launch, tenure};

#[test]
fn no_command_writes_to_a_demoted_primary() {
    let server = MariadbServer::start(Default::default()).unwrap();
    server.spoil();
    let url = &superuser_url(&server);
    let is_rejected = |words: &[&str]| {
        server.sql("set global read_only = 1");
        tenure(words).exits(69).says("connect to the primary");
        server.sql("set global read_only = 0");
    };
    is_rejected(&["init", url]);
    is_rejected(&["init", url, "--only", "fence"]);
    assert!(server.sql("show tables").is_empty());

    tenure(&["init", url]).exits(0);
    tenure(&["run", "--engine", url, "idle", "--", "true"]).exits(0);
    server.sql("insert into tenure_marks values ('account', 'redis', '', 'k', 1024, 0)");
    let contents = || server.sql("checksum table tenure_meta, tenure_keys, tenure_marks");
    let before = contents();
    is_rejected(&["prune", url, "--idle", "0s"]);
    is_rejected(&["fence", "reset", url, "account", "--force"]);
    assert_eq!(contents(), before);
}
