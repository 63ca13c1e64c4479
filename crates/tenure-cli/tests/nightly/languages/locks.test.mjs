// The Node example as a library. `languages.rs` runs these tests with `tenure` on the path, and a Redis server in TENURE_URL.

import assert from "node:assert/strict";
import { spawn, spawnSync } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import os from "node:os";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath, URL } from "node:url";
import { Script } from "node:vm";

import { Client } from "../../../examples/hold/locks.mjs";

const EXAMPLE = new URL("../../../examples/hold/locks.mjs", import.meta.url);
// A timeout for hangs only: no test asserts on elapsed time.
const HANG = { timeout: 60_000 };
const SHORT = { ttl_ms: 4000 };
const LONG = { ttl_ms: 3_600_000 };

function children() {
  return readFileSync(`/proc/self/task/${process.pid}/children`, "utf8").split(" ").filter(Boolean);
}

function newChild(others) {
  return Number(children().find((pid) => !others.includes(pid)));
}

/** Returns a client, and functions that stop and continue its helper. It continues at the end of the test at the latest. */
function connect(context) {
  const others = children();
  const locks = new Client();
  const helper = newChild(others);
  const continueHelper = () => process.kill(helper, "SIGCONT");
  context.after(() => {
    continueHelper();
    return locks.close();
  });
  return { locks, continueHelper, stopHelper: () => process.kill(helper, "SIGSTOP") };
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

test("the signal is aborted while the helper is stopped", HANG, async (context) => {
  const { locks, stopHelper } = connect(context);
  const work = ({ signal }) => {
    stopHelper();
    return once(signal, "abort");
  };
  await assert.rejects(locks.withLock(randomUUID(), SHORT, work), { kind: "lost", message: /expired/ });
});

test("a renewed lock outlasts a blocked event loop", HANG, async (context) => {
  await connect(context).locks.withLock(randomUUID(), SHORT, async ({ signal }) => {
    blockEventLoop(SHORT.ttl_ms);
    await sleep(SHORT.ttl_ms / 2, undefined, { signal });
    blockEventLoop(SHORT.ttl_ms);
  });
});

// The uptime has whole seconds on macOS, and some containers report their own.
test("the signal is aborted although the uptime stands still", HANG, async (context) => {
  const uptime = os.uptime();
  context.mock.method(os, "uptime", () => uptime);
  const { locks, stopHelper } = connect(context);
  const work = async ({ signal }) => {
    stopHelper();
    await sleep(2 * SHORT.ttl_ms);
    assert.ok(signal.aborted);
  };
  const isOnlyALoss = (error) => error.kind === "lost" && error.cause === undefined;
  await assert.rejects(locks.withLock(randomUUID(), SHORT, work), isOnlyALoss);
});

for (const step of [-86_400_000, 86_400_000]) {
  const stepWallClock = (context) => {
    const now = Date.now;
    context.mock.method(Date, "now", () => now() + step);
  };

  test(`a renewed lock outlasts a step of the wall clock by ${step} ms`, HANG, async (context) => {
    await connect(context).locks.withLock(randomUUID(), SHORT, ({ signal }) => {
      stepWallClock(context);
      return sleep(SHORT.ttl_ms, undefined, { signal });
    });
  });

  test(`an expiry is noticed after a step of the wall clock by ${step} ms`, HANG, async (context) => {
    const { locks, stopHelper } = connect(context);
    const work = () => {
      stopHelper();
      stepWallClock(context);
      blockEventLoop(SHORT.ttl_ms);
    };
    await assert.rejects(locks.withLock(randomUUID(), SHORT, work), { kind: "lost" });
  });
}

test("an expiry is noticed after a suspend, during which hrtime stands still", HANG, async (context) => {
  const { locks, stopHelper } = connect(context);
  const work = () => {
    stopHelper();
    blockEventLoop(SHORT.ttl_ms);
    const hrtime = process.hrtime.bigint;
    context.mock.method(process.hrtime, "bigint", () => hrtime() - BigInt(SHORT.ttl_ms) * 1_000_000n);
  };
  await assert.rejects(locks.withLock(randomUUID(), SHORT, work), { kind: "lost" });
});

test("an expiry is noticed after both clocks have missed a suspend of the idle client", HANG, async (context) => {
  const { locks, stopHelper } = connect(context);
  await locks.withLock(randomUUID(), SHORT, () => {});
  blockEventLoop(SHORT.ttl_ms);
  const hrtime = process.hrtime.bigint;
  const now = Date.now;
  context.mock.method(process.hrtime, "bigint", () => hrtime() - BigInt(SHORT.ttl_ms) * 1_000_000n);
  context.mock.method(Date, "now", () => now() - SHORT.ttl_ms);
  const work = () => {
    stopHelper();
    blockEventLoop(SHORT.ttl_ms);
  };
  await assert.rejects(locks.withLock(randomUUID(), SHORT, work), { kind: "lost" });
});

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

test("a loss keeps the error of the work as its cause", HANG, async (context) => {
  const cause = new Error("the payment was declined");
  const work = async ({ signal }) => {
    await once(signal, "abort");
    throw cause;
  };
  const outcome = connect(context).locks.withLock(randomUUID(), { max_hold_ms: 500 }, work);
  await assert.rejects(outcome, { kind: "lost", cause });
});

test("a loss that the work throws is not wrapped", HANG, async (context) => {
  let reason;
  const work = async ({ signal }) => {
    await once(signal, "abort");
    reason = signal.reason;
    throw reason;
  };
  const outcome = connect(context).locks.withLock(randomUUID(), { max_hold_ms: 500 }, work);
  await assert.rejects(outcome, (error) => error === reason);
});

test("an abort cancels a wait, even while the helper is stopped", HANG, async (context) => {
  const key = randomUUID();
  const { locks } = connect(context);
  const waiter = connect(context);
  const reason = new Error("the caller has left");
  await locks.withLock(key, LONG, async () => {
    const caller = new AbortController();
    const outcome = waiter.locks.withLock(key, { ...LONG, signal: caller.signal }, assert.fail);
    await assert.rejects(waiter.locks.withLock(key, { wait_ms: 0 }, assert.fail), { kind: "busy" });
    waiter.stopHelper();
    caller.abort(reason);
    await assert.rejects(outcome, reason);
    waiter.continueHelper();
    await assert.rejects(locks.withLock(key, { signal: caller.signal }, assert.fail), reason);
  });
  // A request that had stayed in the queue would now hold the lock for an hour.
  await locks.withLock(key, {}, () => {});
});

test("an abort after the grant does not end the lock", HANG, async (context) => {
  const key = randomUUID();
  const { locks } = connect(context);
  const caller = new AbortController();
  await locks.withLock(key, { signal: caller.signal }, async () => {
    caller.abort();
    await assert.rejects(locks.withLock(key, { wait_ms: 0 }, assert.fail), { kind: "busy" });
  });
});

test("NaN and -Infinity are rejected, and Infinity selects the default", HANG, async (context) => {
  const { locks } = connect(context);
  const cases = {
    wait_ms: { wait_ms: NaN },
    ttl_ms: { ttl_ms: NaN },
    max_hold_ms: { max_hold_ms: -Infinity },
    outage_wait_ms: { policy: { outage_wait_ms: NaN } },
  };
  for (const [name, options] of Object.entries(cases)) {
    const expected = { kind: "invalid", message: new RegExp(`^${name} must not be `) };
    await assert.rejects(locks.withLock(randomUUID(), options, assert.fail), expected);
  }
  await locks.withLock(randomUUID(), { wait_ms: Infinity, max_hold_ms: Infinity, policy: { max_waiting: Infinity } }, () => {});
});

test("the program rejects SECONDS that are not a number", HANG, () => {
  const { status, stdout, stderr } = spawnSync(process.execPath, [fileURLToPath(new URL("hold.mjs", EXAMPLE)), randomUUID(), "5s"]);
  assert.equal(`${status} ${stdout}${stderr}`, '64 SECONDS must be a number, but it is "5s"\n');
});

test("a new helper replaces one that has died, but not after close", HANG, async () => {
  const others = children();
  const locks = new Client();
  const work = ({ signal }) => {
    process.kill(newChild(others), "SIGKILL");
    return once(signal, "abort");
  };
  await assert.rejects(locks.withLock(randomUUID(), SHORT, work), { kind: "lost" });
  assert.equal(await locks.withLock(randomUUID(), SHORT, () => "paid"), "paid");
  await locks.close();
  await assert.rejects(locks.withLock(randomUUID(), SHORT, assert.fail), { kind: "closed" });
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

// A bundler puts the client and its application into one file, which is then the main module.
test("the client does nothing by itself, and has no top-level await", HANG, () => {
  const { status, stdout, stderr } = spawnSync(process.execPath, [fileURLToPath(EXAMPLE), "serve"], { encoding: "utf8" });
  assert.deepEqual([status, stdout, stderr], [0, "", ""]);
  assert.doesNotThrow(() => new Script(readFileSync(EXAMPLE, "utf8").replace(/^import .*|^export /gm, "")));
});

test("close aborts the work and ends the waits before it releases the lock", HANG, async (context) => {
  const key = randomUUID();
  const locks = new Client();
  const other = connect(context).locks;
  let closed;
  let waiting;
  const work = async ({ signal }) => {
    waiting = assert.rejects(locks.withLock(key, {}, assert.fail), { kind: "closed" });
    closed = locks.close();
    assert.ok(signal.aborted);
    await sleep(300);
    await assert.rejects(other.withLock(key, { wait_ms: 0 }, assert.fail), { kind: "busy" });
  };
  await assert.rejects(locks.withLock(key, LONG, work), (error) => error.kind === "lost" && error.cause === undefined);
  await Promise.all([waiting, closed]);
  await other.withLock(key, {}, () => {});
});

test("close does not wait forever for work that ignores its signal", HANG, async (context) => {
  const key = randomUUID();
  const locks = new Client();
  const work = async () => {
    await locks.close();
    await connect(context).locks.withLock(key, {}, () => {});
  };
  await assert.rejects(locks.withLock(key, LONG, work), { kind: "lost" });
});

test("the work gets its slot and the tokens of all keys", HANG, async (context) => {
  const { locks } = connect(context);
  const [key, other] = [randomUUID(), randomUUID()];
  assert.equal(await locks.withLock(randomUUID(), { permits: 1, of: 2, slot: true }, ({ grant }) => grant.slot), 0);
  const tokens = await locks.withLock(key, { and: [other] }, ({ grant }) => grant.tokens);
  assert.deepEqual(Object.keys(tokens).sort(), [key, other].sort());
});

test("a job's loop continues after an exception, and ends with its signal", HANG, async (context) => {
  const logged = context.mock.method(console, "error", () => {});
  const stop = new AbortController();
  const failures = [new Error("broken"), undefined];
  const work = () => {
    if (failures.length > 0) throw failures.shift();
    stop.abort();
  };
  await connect(context).locks.runJob(randomUUID(), { every_ms: 100, signal: stop.signal }, work);
  assert.deepEqual([failures.length, logged.mock.callCount()], [0, 2]);
});

test("a job's loop ends when its client is closed", HANG, async (context) => {
  const logged = context.mock.method(console, "error", () => {});
  const locks = new Client();
  let runs = 0;
  const loop = locks.runJob(randomUUID(), { every_ms: 3_600_000 }, () => runs++);
  while (runs === 0) await sleep(20);
  await locks.close();
  await loop;
  assert.deepEqual([runs, logged.mock.callCount()], [1, 0]);
});
