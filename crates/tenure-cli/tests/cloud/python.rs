//! The Python package, through the same URL.

use std::process::Command;

use crate::site::Site;
use crate::support::Launch;

on_both!(locks_elections_and_jobs_work);

const SCRIPT: &str = r#"
import asyncio, sys, unittest
import tenure

url, engine = sys.argv[1:]
case = unittest.TestCase()
with tenure.Client(url) as locks, tenure.Client(url) as other, tenure.Client(url + "&skew=off") as patient:
    with locks.lock("Orders/42", value="first") as first:
        case.assertEqual(first.engine, engine)
        case.assertIsNone(other.lock("Orders/42").try_acquire())
        case.assertEqual(other.inspect("Orders/42").holders[0].value, "first")
        case.assertEqual(other.held_keys(), ["Orders/42"])

    async def next_token():
        async with other.lock("Orders/42", wait=60) as lease:
            return lease.token

    case.assertGreater(asyncio.run(next_token()), first.token)

    with locks.election("leader").campaign("here"):
        case.assertEqual(other.election("leader").leader().value, "here")

    runs = []
    for client in (locks, other):
        client.once("report", every=3600)(lambda: runs.append(1))()
    case.assertEqual(runs, [1])

    case.assertRaises(tenure.Unsupported, locks.rw_lock("k").read.acquire)
    case.assertRaisesRegex(tenure.Invalid, "skew=off", patient.lock("k").try_acquire)
print("passed")
"#;

fn locks_elections_and_jobs_work(site: &Site) {
    let mut python = Command::new("python3");
    site.isolate(&mut python).args(["-B", "-W", "error", "-c", SCRIPT, &site.url, site.engine]);
    python.env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../../python/src"));
    python.env("TENURE_COMMAND", env!("CARGO_BIN_EXE_tenure")).exits(0).prints("passed\n");
}
