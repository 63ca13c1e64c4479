// Holds a lock for some time, or runs a scheduled job until Ctrl-C, with the client in `locks.mjs`.
//
//     TENURE_URL=redis://localhost node hold.mjs KEY SECONDS [SCHEDULE]

import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "./locks.mjs";

const [key, seconds = "0", schedule] = process.argv.slice(2);
if (Number.isNaN(Number(seconds))) {
  console.error(`SECONDS must be a number, but it is "${seconds}"`);
  process.exit(64);
}
const locks = new Client();

async function work({ token, signal }) {
  console.log(`granted with token ${token}`);
  await sleep(seconds * 1000, undefined, { signal });
}

async function holdLock() {
  try {
    await locks.withLock(key, { wait_ms: 10_000 }, work);
    console.log("released");
  } catch (error) {
    console.error(error.kind === "lost" ? error.message : `the lock was not acquired: ${error.message}`);
    process.exitCode = 1;
  }
}

/** A shutdown ends only the wait, so a running job finishes. */
async function runJob(signal) {
  while (!signal.aborted) {
    try {
      await locks.nextRun(key, { schedule, signal }, work);
    } catch (error) {
      if (signal.aborted && error === signal.reason) return;
      // Even "invalid" can be temporary, as it is during a restore.
      console.error("the job was not completed:", error);
      await sleep(1000);
    }
  }
}

async function serve() {
  // A misspelled schedule stops the deployment.
  await locks.validateSchedule(key, { schedule });
  const stop = new AbortController();
  for (const name of ["SIGINT", "SIGTERM"]) process.once(name, () => stop.abort());
  // Give each job its own loop, and close the client only when all of them have ended.
  await Promise.all([runJob(stop.signal)]);
  await locks.close();
}

await (schedule === undefined ? holdLock() : serve());
