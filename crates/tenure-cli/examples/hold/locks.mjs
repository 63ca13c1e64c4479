// A Node client for `tenure hold --many`, as docs/reference/protocol.md specifies it. `hold.mjs` shows its use.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { clearInterval, setInterval } from "node:timers";
import { setImmediate as pollInput, setTimeout as sleep } from "node:timers/promises";

const FINAL_EVENTS = new Set(["released", "cancelled", "lost", "skipped", "done", "failed"]);
/** The time that the helper gets to answer `check`, unless the TTL is too short for that. */
const CHECK_TIMEOUT_MS = 500;
/** Timers stand still while the machine is suspended, so the clock is read at least this often. */
const MAX_SLEEP_MS = 1000;
/** The time that work gets to stop when its client is closed. */
const CLOSE_GRACE_MS = 5000;
/** The pause of a job's loop after an error. */
const RETRY_DELAY_MS = 1000;
/** The event that each open request receives when its client begins to close. */
const CLOSING = { event: "closing", kind: "closed", message: "the client was closed" };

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

/** A replacer for `JSON.stringify`, which writes these numbers as `null`. Only `Infinity` may thus select the default. */
function rejectInvalidNumber(name, value) {
  if (Number.isNaN(value) || value === -Infinity) {
    throw new TenureError({ kind: "invalid", message: `${name} must not be ${value}` });
  }
  return value;
}

/** An error whose `kind` is one of the protocol's, such as "busy", "unavailable" or "lost". */
export class TenureError extends Error {
  constructor({ kind, message }, options) {
    super(message, options);
    this.kind = kind;
  }
}

/** A clock in milliseconds that counts a suspend, unless the wall clock is also set back between two readings. */
class Stopwatch {
  #elapsed = 0;
  #monotonic = process.hrtime.bigint();
  #wall = Date.now();

  /** On Linux, `hrtime` stands still while the machine is suspended, so the wall clock counts whenever it is faster. */
  read() {
    const monotonic = process.hrtime.bigint();
    const wall = Date.now();
    const monotonicStep = Number(monotonic - this.#monotonic) / 1e6;
    const wallStep = wall - this.#wall;
    // The wall clock has whole milliseconds. Counting its rounding would make frequent readings speed up the stopwatch.
    this.#elapsed += wallStep > monotonicStep + 1 ? wallStep + 1 : monotonicStep;
    this.#monotonic = monotonic;
    this.#wall = wall;
    return this.#elapsed;
  }
}

/** One helper process, with its open requests and its clock. */
class Helper {
  /** The reason why the helper has ended, once it has. */
  end;
  isClosing = false;
  #process;
  #exited;
  #open = new Map();
  #lastId = 0;
  #stopwatch = new Stopwatch();
  /** How far the helper's clock is ahead of the stopwatch, at most. */
  #clockOffset = Infinity;

  constructor(url) {
    // A new session shields the helper from Ctrl-C, so that the locks outlast this program's cleanup.
    const options = { env: { ...process.env, TENURE_URL: url }, stdio: ["pipe", "pipe", "inherit"], detached: true };
    this.#process = spawn("tenure", ["hold", "--many", "--protocol", "2"], options);
    // The helper exits by itself when this program's exit closes its input.
    for (const handle of [this.#process, this.#process.stdin, this.#process.stdout]) handle.unref();
    // A failed write means that the helper has exited, which is handled below.
    this.#process.stdin.on("error", () => {});
    createInterface({ input: this.#process.stdout }).on("line", (line) => this.#receive(JSON.parse(line)));
    this.#exited = once(this.#process, "close").then(
      () => this.#failAll("the helper has exited"),
      (error) => this.#failAll(`the helper could not be started: ${error.message}`),
    );
  }

  /** Sends a request. `ended` resolves with its final event, and `onEvent` receives the others. */
  request(fields, onEvent) {
    const id = ++this.#lastId;
    this.#send({ id, ...fields });
    const ended = new Promise((resolve) => (this.end ? resolve(this.end) : this.#open.set(id, { resolve, onEvent })));
    return { id, ended };
  }

  /** The fields report the end of a job. Other requests ignore them. */
  release(id, { result, cause }) {
    this.#send({ id, op: "release", result, cause });
  }

  announceClose() {
    this.isClosing = true;
    for (const request of this.#open.values()) request.onEvent?.(CLOSING);
  }

  close() {
    this.#process.stdin.end();
    return this.#exited;
  }

  /** Returns the time on the helper's clock. It errs on the late side, which shortens a validity. */
  bootMs() {
    return this.#stopwatch.read() + this.#clockOffset;
  }

  /** Corrects `bootMs` for the steps of the wall clock that the stopwatch has counted. */
  ping() {
    const sentAt = this.#stopwatch.read();
    this.request({ op: "ping" }).ended.then((event) => this.#noteClock(event, sentAt));
  }

  /** The helper has read its clock after the stopwatch showed `earliest`, and has rounded it down. */
  #noteClock({ boot_ms: reading }, earliest) {
    if (reading !== undefined) this.#clockOffset = reading + 1 - earliest;
  }

  #send(request) {
    this.#process.stdin.write(`${JSON.stringify(request, rejectInvalidNumber)}\n`);
  }

  #receive(event) {
    const request = this.#open.get(event.id);
    if (event.event === "ready") {
      this.#noteClock(event, 0);
    } else if (event.event === "fatal") {
      this.end = event;
    } else if (event.event === "log" || event.event === "rejected") {
      console.warn(`tenure: ${event.message}`);
    } else if (request && FINAL_EVENTS.has(event.event)) {
      // This is no failure of the call, because its caller would then repeat work that has finished.
      if (event.event === "released" && event.error) {
        console.warn(`tenure: the release was not confirmed: ${event.error.message}`);
      }
      this.#open.delete(event.id);
      request.resolve(event);
    } else {
      request?.onEvent?.(event);
    }
  }

  #failAll(message) {
    this.end ??= { event: "failed", kind: "closed", message };
    for (const request of this.#open.values()) request.resolve(this.end);
    this.#open.clear();
  }
}

/** Waits for the lock, unless `signal` is aborted first. Returns the lease, whose `ended` resolves with the final event. */
async function acquire(helper, key, { signal, ...fields }) {
  signal?.throwIfAborted();
  if (helper.isClosing) throw new TenureError(CLOSING);
  const lease = { validUntil: 0 };
  let endWait;
  const waited = new Promise((resolve) => (endWait = resolve));
  helper.ping();
  const request = helper.request({ key, ...fields }, (event) => {
    noteValidity(lease, event);
    if (event.event === "granted" || event === CLOSING) endWait(event);
    if (event === CLOSING) lease.onClosing?.();
  });
  signal?.addEventListener("abort", endWait);
  const first = await Promise.race([waited, request.ended]);
  signal?.removeEventListener("abort", endWait);
  if (signal?.aborted || helper.isClosing) {
    // This also releases a grant that is already on its way.
    helper.release(request.id, { result: "not_started" });
    throw signal?.aborted ? signal.reason : new TenureError(CLOSING);
  }
  if (first.event !== "granted") throw new TenureError(first);
  return Object.assign(lease, request, { grant: first });
}

/** Resolves when the lease's validity has run out, even if the helper is stalled. Rejects when `signal` is aborted. */
async function untilExpired(helper, lease, signal) {
  const checkTimeout = Math.min(CHECK_TIMEOUT_MS, lease.grant.ttl_ms / 6);
  for (;;) {
    const deadline = lease.validUntil;
    const remaining = deadline - helper.bootMs();
    if (remaining > 2 * checkTimeout) {
      await sleep(Math.min(remaining - 2 * checkTimeout, MAX_SLEEP_MS), undefined, { signal });
      continue;
    }
    // Renewals may be unread if this program has stalled, so the helper is asked. It is asked ahead of the deadline, because
    // waiting for a stalled helper would otherwise delay the signal.
    helper.ping();
    helper.request({ op: "check", lease: lease.id }).ended.then((event) => noteValidity(lease, event));
    await sleep(Math.max(remaining, checkTimeout), undefined, { signal });
    // After a stall, timers run before the input is read.
    await pollInput(undefined, { signal });
    // A renewal or a corrected clock adds more than `checkTimeout`, and the rounding of a reply adds less.
    if (lease.validUntil < Math.min(deadline, helper.bootMs()) + checkTimeout) return;
  }
}

async function hold(helper, key, options, work) {
  const lease = await acquire(helper, key, options);
  const loss = new AbortController();
  const lose = (cause) => loss.abort(new TenureError({ kind: "lost", message: `the lock was lost: ${cause}` }));
  const watch = new AbortController();
  let workEndedAt = Infinity;
  // Every end of the request other than `released` is a loss, including the helper's exit.
  const outcomes = [lease.ended.then(({ event, cause, message }) => event === "released" || lose(cause ?? message))];
  // A degraded lease has no validity.
  if (!lease.grant.degraded) {
    // An expiry after the end of the work is not a loss. It only ends the wait for a helper that does not reply.
    outcomes.push(untilExpired(helper, lease, watch.signal).then(() => lease.validUntil > workEndedAt || lose("expired")));
  }
  const settled = Promise.race(outcomes).finally(() => watch.abort());

  lease.onClosing = () => lose("closed");
  if (helper.isClosing) lease.onClosing();
  const runWork = async () => {
    loss.signal.throwIfAborted();
    return work({ token: BigInt(lease.grant.token), signal: loss.signal, grant: lease.grant });
  };
  const [result] = await Promise.allSettled([runWork()]);
  lease.onClosing = undefined;
  workEndedAt = helper.bootMs();
  // Every user of the store can read the cause, so it has no message, which may contain secrets.
  const failure = { result: "failed", cause: result.reason?.constructor?.name };
  helper.release(lease.id, result.status === "fulfilled" && !loss.signal.aborted ? { result: "succeeded" } : failure);
  await settled;
  if (result.status === "rejected") {
    const hidesLoss = loss.signal.aborted && result.reason !== loss.signal.reason;
    throw hidesLoss ? new TenureError(loss.signal.reason, { cause: result.reason }) : result.reason;
  }
  loss.signal.throwIfAborted();
  return result.value;
}

/** A client keeps the program running only while one of its calls is in progress. */
export class Client {
  #url;
  #helper;
  #calls = new Set();

  constructor(url = process.env.TENURE_URL) {
    this.#url = url;
    this.#helper = new Helper(url);
  }

  /**
   * Runs `work({ token, signal, grant })` under the lock. `signal` is aborted if the lock is lost, or its validity runs out.
   * The call then fails with the kind "lost", whose `cause` is the error of the work, if any. `grant` is the event `granted`,
   * which has the `slot` of a numbered permit and the `tokens` of several keys.
   *
   * `options` has the fields of the request `acquire`. An `AbortSignal` in `options.signal` cancels the wait for the lock.
   */
  withLock(key, options, work) {
    return this.#track(hold(this.#liveHelper(), key, { op: "acquire", ...options }, work));
  }

  /**
   * Waits until a job is due, runs `work` as `withLock` does, and records its result. `options` has the fields of the request
   * `next_run`, and `grant.scheduled_at` is the time that the run serves. `options.signal` ends the wait, but not a run.
   */
  nextRun(key, options, work) {
    return this.#track(hold(this.#liveHelper(), key, { op: "next_run", ...options }, work));
  }

  /**
   * Repeats `nextRun` until `options.signal` is aborted or the client is closed. The signal lets a running job finish.
   * The loop continues after any error, because even "invalid" can be temporary, as it is during a restore.
   */
  async runJob(key, options, work) {
    const { signal } = options;
    while (!signal?.aborted && !this.#helper.isClosing) {
      try {
        await this.nextRun(key, options, work);
      } catch (error) {
        if (signal?.aborted ? error === signal.reason : this.#helper.isClosing && error?.kind === "closed") return;
        console.error("the job %j was not completed:", key, error);
        await sleep(RETRY_DELAY_MS, undefined, { signal }).catch(() => {});
      }
    }
  }

  /** Rejects a job with a wrong key or schedule. It does not use the store. */
  async validateSchedule(key, options) {
    const request = this.#liveHelper().request({ op: "validate_schedule", key, ...options, signal: undefined });
    const final = await this.#track(request.ended);
    if (final.event !== "done") throw new TenureError(final);
  }

  #liveHelper() {
    if (this.#helper.end && !this.#helper.isClosing) this.#helper = new Helper(this.#url);
    return this.#helper;
  }

  #track(call) {
    this.#calls.add(call);
    return keepAlive(call).finally(() => this.#calls.delete(call));
  }

  /**
   * Ends all waits, aborts the signal of all work, and waits for the helper to exit. A lock is released when its work has
   * ended, or else after five seconds.
   */
  async close() {
    this.#helper.announceClose();
    const grace = sleep(CLOSE_GRACE_MS, undefined, { ref: false });
    await keepAlive(Promise.race([Promise.allSettled(this.#calls), grace]));
    await keepAlive(this.#helper.close());
  }
}
