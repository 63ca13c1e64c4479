// The Node example as a library. `languages.rs` runs these tests with `tenure` on the path, and a Redis server in TENURE_URL.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import os from "node:os";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { URL } from "node:url";

import { Client } from "../../../examples/hold/locks.mjs";

const EXAMPLE = new URL("../../../examples/hold/locks.mjs", import.meta.url);
// A timeout for hangs only: no test asserts on elapsed time.
const HANG = { timeout: 60_000 };
const SHORT = { ttl_ms: 4000 };
const LONG = { ttl_ms: 3_600_000 };

function children() {
  return readFileSync(`/proc/self/task/${process.pid}/children`, "utf8").split(" ").filter(Boolean);
}

/** Returns a client, and a function that stops its helper until the end of the test. */
function connect(context) {
  const others = children();
  const locks = new Client();
  const helper = Number(children().find((pid) => !others.includes(pid)));
  context.after(() => {
    process.kill(helper, "SIGCONT");
    return locks.close();
  });
  return { locks, stopHelper: () => process.kill(helper, "SIGSTOP") };
}

function blockEventLoop(milliseconds) {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, milliseconds);
}

/** Starts a program that has the variables `locks` and `key`. Returns promises of its first output and of its outcome. */
function start(context, key, text) {
  const source = `import { Client } from "${EXAMPLE}"; const locks = new Client(), key = "${key}"; ${text}`;
  const program = spawn(process.execPath, ["--input-type=module", "--eval", source], { stdio: ["ignore", "pipe", "inherit"] });
  context.after(() => program.kill("SIGKILL"));
  let output = "";
  program.stdout.on("data", (data) => (output += data));
  return { printed: once(program.stdout, "data"), ended: once(program, "close").then(([status]) => [status, output]) };
}

// Some containers report an uptime that is not the helper's clock.
for (const shift of [0, -86_400, 86_400]) {
  const shiftUptime = (context) => {
    const uptime = os.uptime;
    os.uptime = () => uptime() + shift;
    context.after(() => (os.uptime = uptime));
  };

  test(`the signal is aborted while the helper is stopped, with the uptime off by ${shift} s`, HANG, async (context) => {
    shiftUptime(context);
    const { locks, stopHelper } = connect(context);
    const work = ({ signal }) => {
      stopHelper();
      return once(signal, "abort");
    };
    await assert.rejects(locks.withLock(randomUUID(), SHORT, work), { kind: "lost", message: /expired/ });
  });

  test(`a renewed lock outlasts a blocked event loop, with the uptime off by ${shift} s`, HANG, async (context) => {
    shiftUptime(context);
    await connect(context).locks.withLock(randomUUID(), SHORT, async ({ signal }) => {
      blockEventLoop(SHORT.ttl_ms);
      await sleep(SHORT.ttl_ms / 2, undefined, { signal });
      blockEventLoop(SHORT.ttl_ms);
    });
  });
}

test("work that blocks beyond its validity fails while the helper is stopped", HANG, async (context) => {
  const { locks, stopHelper } = connect(context);
  const work = () => {
    stopHelper();
    blockEventLoop(SHORT.ttl_ms);
  };
  await assert.rejects(locks.withLock(randomUUID(), SHORT, work), { kind: "lost" });
});

test("work that ends within its validity succeeds while the helper is stopped", HANG, async (context) => {
  const { locks, stopHelper } = connect(context);
  const work = () => {
    stopHelper();
    return "paid";
  };
  assert.equal(await locks.withLock(randomUUID(), SHORT, work), "paid");
});

test("a program exits without close", HANG, async (context) => {
  const programs = [
    `console.log("done");`,
    `await locks.withLock(key, {}, () => {}); await locks.withLock(key, {}, () => console.log("done"));`,
    `await locks.withLock(key, {}, () => Promise.reject("done")).catch(console.log);`,
    `await locks.withLock("", {}, () => {}).catch(() => console.log("done"));`,
  ];
  for (const text of programs) assert.deepEqual(await start(context, randomUUID(), text).ended, [0, "done\n"], text);
});

test("a program does not exit while it waits for a lock or for close", HANG, async (context) => {
  const key = randomUUID();
  const text = `
    await locks.withLock(key, { wait_ms: 500 }, () => {}).catch((error) => console.log(error.kind));
    await locks.withLock(key, {}, () => console.log("granted"));
    await locks.close();
    console.log("closed");`;
  const waiter = await connect(context).locks.withLock(key, LONG, async () => {
    const waiter = start(context, key, text);
    await waiter.printed;
    return waiter;
  });
  const [status, output] = await waiter.ended;
  // A wait during which the store never replies counts as an outage.
  assert.match(`${status} ${output}`, /^0 (busy|unavailable)\ngranted\nclosed\n$/);
});

test("a program does not exit while it holds a lock", HANG, async (context) => {
  // The timer alone would not keep the program running, and the inner lock ends first.
  const text = `
    await locks.withLock(key, {}, async () => {
      await locks.withLock(key + "/inner", {}, () => {});
      await new Promise((resolve) => setTimeout(resolve, 500).unref());
    });
    console.log("released");`;
  assert.deepEqual(await start(context, randomUUID(), text).ended, [0, "released\n"]);
});
