//! The permissions that renewals need on each store, and how an operator withdraws them.

use rand::RngExt as _;
use serde_json::json;
use tenure_lab::server::etcd::{bytes, end_of};
use tenure_lab::server::{EtcdServer, MariadbServer, PostgresServer, RedisServer};

use super::ZookeeperHarness;

/// A permission without which an account cannot renew its locks. The account has it until it is withdrawn.
pub struct Permission<'a> {
    pub(crate) name: &'static str,
    /// The URL that logs in to the account.
    pub(crate) url: String,
    /// Whether a client that only inspects needs the permission too.
    pub(crate) is_needed_to_inspect: bool,
    pub(crate) set: Box<dyn Fn(Access) + Send + Sync + 'a>,
}

impl std::fmt::Debug for Permission<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Granted,
    Withdrawn,
}

impl Access {
    fn statement(self, privilege: &str, user: &str) -> String {
        match self {
            Access::Granted => format!("grant {privilege} to {user}"),
            Access::Withdrawn => format!("revoke {privilege} from {user}"),
        }
    }
}

/// Cases share their SQL servers, so each needs a different user.
fn new_user() -> String {
    format!("user_{:08x}", rand::rng().random::<u32>())
}

/// A command of the default user.
pub(super) fn redis<'a>(servers: &'a [RedisServer], url: String, command: &'static str) -> Permission<'a> {
    let set = move |access| {
        let rule = format!("{}{command}", if access == Access::Granted { '+' } else { '-' });
        for server in servers {
            let mut raw = server.raw(0).expect("the server answers");
            raw.demand(&["ACL", "SETUSER", "default", &rule]).expect("the rule is valid");
        }
    };
    Permission { name: command, url, is_needed_to_inspect: true, set: Box::new(set) }
}

/// A privilege of a new user who has the documented grants. In its text, `@` stands for the schema.
pub(super) fn postgres<'a>(
    server: &'a PostgresServer,
    url: &str,
    schema: &str,
    name: &'static str,
) -> Permission<'a> {
    let user = new_user();
    server.sql(&format!(
        "create role {user} login password 'x';
         grant usage on schema {schema} to {user};
         grant select, insert, update, delete on all tables in schema {schema} to {user};
         grant usage, select, update on all sequences in schema {schema} to {user}"
    ));
    let privilege = name.replace('@', schema);
    // By default, every user may execute a function.
    let grantee = if name.starts_with("execute") { "public".to_owned() } else { user.clone() };
    Permission {
        name,
        url: url.replacen(&format!("//{}@", server.login()), &format!("//{user}:x@"), 1),
        is_needed_to_inspect: false,
        set: Box::new(move |access| drop(server.sql(&access.statement(&privilege, &grantee)))),
    }
}

/// The execution of a procedure, for a new user who has a separate grant for each routine.
pub(super) fn mysql<'a>(server: &'a MariadbServer, url: &str, procedure: &'static str) -> Permission<'a> {
    let user = new_user();
    let account = format!("{user}@'127.0.0.1'");
    server.sql(&format!("create user {account}"));
    let routines = "select concat(routine_type, ' ', routine_name) from information_schema.routines
                    where routine_schema = database()";
    for routine in server.column(routines) {
        server.sql(&format!("grant execute on {routine} to {account}"));
    }
    let privilege = format!("execute on procedure {procedure}");
    Permission {
        name: procedure,
        url: url.replacen(&format!("//{}@", server.login()), &format!("//{user}@"), 1),
        is_needed_to_inspect: false,
        set: Box::new(move |access| drop(server.sql(&access.statement(&privilege, &account)))),
    }
}

/// Reading and writing the keys under the prefix.
pub(super) fn etcd<'a>(server: &'a EtcdServer, url: &str, prefix: &'a str) -> Vec<Permission<'a>> {
    let permission = |name: &'static str, remaining: &'static str| {
        let set = move |access| {
            let kind = if access == Access::Granted { "READWRITE" } else { remaining };
            let range = json!({"permType": kind, "key": bytes(prefix), "range_end": bytes(&end_of(prefix))});
            server.ask("/v3/auth/role/grant", &json!({"name": "locks", "perm": range}));
        };
        Permission { name, url: url.to_owned(), is_needed_to_inspect: name == "READ", set: Box::new(set) }
    };
    vec![permission("READ", "WRITE"), permission("WRITE", "READ")]
}

/// Reading a node, which must exist.
pub(super) fn zookeeper<'a>(harness: &'a ZookeeperHarness, path: &'static str) -> Permission<'a> {
    let set = move |access| {
        let letters = if access == Access::Granted { "cdrwa" } else { "cdwa" };
        harness.ask(|raw| raw.set_permissions(path, letters));
    };
    Permission { name: path, url: harness.url(), is_needed_to_inspect: true, set: Box::new(set) }
}
