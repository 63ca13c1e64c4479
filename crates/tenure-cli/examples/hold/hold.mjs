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

async function serve() {
  // Without a time limit, a run that hangs would block the job on all replicas.
  const job = { schedule, max_hold_ms: 3_600_000 };
  // A misspelled schedule stops the deployment.
  await locks.validateSchedule(key, job);
  const stop = new AbortController();
  for (const name of ["SIGINT", "SIGTERM"]) process.once(name, () => stop.abort());
  // Give each job its own loop, and close the client only when all of them have ended.
  await Promise.all([locks.runJob(key, { ...job, signal: stop.signal }, work)]);
  await locks.close();
}

await (schedule === undefined ? holdLock() : serve());
