// Holds a lock for some time, with the client in `locks.mjs`.
//
//     TENURE_URL=redis://localhost node hold.mjs KEY SECONDS

import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "./locks.mjs";

const [key, seconds = "0"] = process.argv.slice(2);
if (Number.isNaN(Number(seconds))) {
  console.error(`SECONDS must be a number, but it is "${seconds}"`);
  process.exit(64);
}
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
