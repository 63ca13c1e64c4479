// A Node client for `tenure hold --many`, as docs/reference/protocol.md specifies it.
//
//     TENURE_URL=redis://localhost node locks.mjs KEY SECONDS

import { spawn } from "node:child_process";
import { once } from "node:events";
import os from "node:os";
import { createInterface } from "node:readline";
import { clearInterval, setInterval } from "node:timers";
import { setImmediate as pollInput, setTimeout as sleep } from "node:timers/promises";
import { pathToFileURL } from "node:url";

const FINAL_EVENTS = new Set(["released", "cancelled", "lost", "skipped", "done", "failed"]);
/** The uptime has steps of this size, so a reading can be this much too low. */
const UPTIME_STEP_MS = 10;
/** The time that the helper gets to answer `check`, unless the TTL is too short for that. */
const CHECK_TIMEOUT_MS = 500;
/** Timers stand still while the machine is suspended, so the clock is read at least this often. */
const MAX_SLEEP_MS = 1000;

const uptimeMs = () => os.uptime() * 1000;

/** Keeps the program running until `promise` has settled. */
async function keepAlive(promise) {
  const timer = setInterval(() => {}, 3_600_000);
  try {
    return await promise;
  } finally {
    clearInterval(timer);
  }
}

function noteValidity(lease, event) {
  lease.validUntil = Math.max(lease.validUntil, event.valid_until_boot_ms ?? 0);
}

/** An error whose `kind` is one of the protocol's, such as "busy", "unavailable" or "lost". */
export class TenureError extends Error {
  constructor({ kind, message }) {
    super(message);
    this.kind = kind;
  }
}

/** A client keeps the program running only while a call of `withLock` or `close` is in progress. */
export class Client {
  #helper;
  #open = new Map();
  #lastId = 0;
  /** The reason why the helper has ended, once it has. */
  #end;
  #exited;
  #startedAt = uptimeMs();
  /** How far the helper's clock is ahead of the uptime, at most. */
  #clockOffset = 0;

  constructor(url = process.env.TENURE_URL) {
    // A new session shields the helper from Ctrl-C, so that the locks outlast this program's cleanup.
    const options = { env: { ...process.env, TENURE_URL: url }, stdio: ["pipe", "pipe", "inherit"], detached: true };
    this.#helper = spawn("tenure", ["hold", "--many", "--protocol", "2"], options);
    // The helper exits by itself when this program's exit closes its input.
    for (const handle of [this.#helper, this.#helper.stdin, this.#helper.stdout]) handle.unref();
    // A failed write means that the helper has exited, which is handled below.
    this.#helper.stdin.on("error", () => {});
    createInterface({ input: this.#helper.stdout }).on("line", (line) => this.#receive(JSON.parse(line)));
    this.#exited = once(this.#helper, "close").then(
      () => this.#failAll("the helper has exited"),
      (error) => this.#failAll(`the helper could not be started: ${error.message}`),
    );
  }

  /** Runs `work({ token, signal })` under the lock. `signal` is aborted if the lock is lost, or its validity runs out. */
  withLock(key, options, work) {
    return keepAlive(this.#hold(key, options, work));
  }

  /** Releases all locks, and waits for the helper to exit. */
  async close() {
    this.#helper.stdin.end();
    await keepAlive(this.#exited);
  }

  async #hold(key, options, work) {
    const lease = { validUntil: 0 };
    let grant;
    const granted = new Promise((resolve) => (grant = resolve));
    const { id, ended } = this.#request({ op: "acquire", key, ...options }, (event) => {
      noteValidity(lease, event);
      if (event.event === "granted") grant(event);
    });
    const first = await Promise.race([granted, ended]);
    if (first.event !== "granted") throw new TenureError(first);

    const loss = new AbortController();
    const lose = (cause) => loss.abort(new TenureError({ kind: "lost", message: `the lock was lost: ${cause}` }));
    const watch = new AbortController();
    let workEndedAt = Infinity;
    // Every end of the request other than `released` is a loss, including the helper's exit.
    const outcomes = [ended.then(({ event, cause, message }) => event === "released" || lose(cause ?? message))];
    // A degraded lease has no validity.
    if (!first.degraded) {
      const expired = this.#untilExpired(id, lease, first.ttl_ms, watch.signal);
      // An expiry after the end of the work is not a loss. It only ends the wait for a helper that does not reply.
      outcomes.push(expired.then(() => lease.validUntil > workEndedAt || lose("expired")));
    }
    const settled = Promise.race(outcomes).finally(() => watch.abort());
    try {
      return await work({ token: BigInt(first.token), signal: loss.signal });
    } finally {
      workEndedAt = this.#bootMs();
      this.#send({ id, op: "release" });
      await settled;
      loss.signal.throwIfAborted();
    }
  }

  /** Resolves when the lease's validity has run out, even if the helper is stalled. Rejects when `signal` is aborted. */
  async #untilExpired(id, lease, ttlMs, signal) {
    const checkTimeout = Math.min(CHECK_TIMEOUT_MS, ttlMs / 6);
    for (;;) {
      const deadline = lease.validUntil;
      const remaining = deadline - this.#bootMs();
      if (remaining > 2 * checkTimeout) {
        await sleep(Math.min(remaining - 2 * checkTimeout, MAX_SLEEP_MS), undefined, { signal });
        continue;
      }
      // Renewals may be unread if this program has stalled, so the helper is asked. It is asked ahead of the deadline, because
      // waiting for a stalled helper would otherwise delay the signal.
      this.#request({ op: "check", lease: id }, () => {}).ended.then((event) => noteValidity(lease, event));
      await sleep(Math.max(remaining, checkTimeout), undefined, { signal });
      // After a stall, timers run before the input is read.
      await pollInput(undefined, { signal });
      // A renewal adds more than this, and the rounding of a reply adds less.
      if (lease.validUntil < deadline + checkTimeout) return;
    }
  }

  /** Returns the time on the helper's clock, `CLOCK_BOOTTIME`. It errs on the late side, which shortens a validity. */
  #bootMs() {
    return uptimeMs() + UPTIME_STEP_MS + this.#clockOffset;
  }

  /** Sends a request. `ended` resolves with its final event, and `onEvent` receives the others. */
  #request(fields, onEvent) {
    const id = ++this.#lastId;
    const ended = new Promise((resolve) => (this.#end ? resolve(this.#end) : this.#open.set(id, { resolve, onEvent })));
    this.#send({ id, ...fields });
    return { id, ended };
  }

  #send(request) {
    this.#helper.stdin.write(`${JSON.stringify(request)}\n`);
  }

  #receive(event) {
    const request = this.#open.get(event.id);
    if (event.event === "ready") {
      // Some containers report their own uptime. The helper read its clock after it was started, which bounds the difference.
      const isSameClock = this.#startedAt <= event.boot_ms && event.boot_ms <= this.#bootMs();
      if (!isSameClock) this.#clockOffset = event.boot_ms - this.#startedAt;
    } else if (event.event === "fatal") {
      this.#end = event;
    } else if (event.event === "log" || event.event === "rejected") {
      console.warn(`tenure: ${event.message}`);
    } else if (request && FINAL_EVENTS.has(event.event)) {
      this.#open.delete(event.id);
      request.resolve(event);
    } else {
      request?.onEvent(event);
    }
  }

  #failAll(message) {
    this.#end ??= { event: "failed", kind: "closed", message };
    for (const request of this.#open.values()) request.resolve(this.#end);
    this.#open.clear();
  }
}

if (import.meta.url === pathToFileURL(process.argv[1] ?? "").href) {
  const [key, seconds] = process.argv.slice(2);
  const locks = new Client();
  try {
    await locks.withLock(key, { wait_ms: 10_000 }, async ({ token, signal }) => {
      console.log(`granted with token ${token}`);
      await sleep(seconds * 1000, undefined, { signal });
    });
    console.log("released");
  } catch (error) {
    console.error(error.kind === "lost" ? error.message : `the lock was not acquired: ${error.message}`);
    process.exitCode = 1;
  }
}
