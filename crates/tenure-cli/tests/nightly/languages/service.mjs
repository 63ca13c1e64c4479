// The Node service of `story.rs`.

import { appendFileSync, existsSync, readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "../../../examples/hold/locks.mjs";

async function report({ token, signal, grant }) {
  const note = (log) => appendFileSync(log, `${process.env.TENURE_TEST_REPLICA} ${token} ${Date.parse(grant.scheduled_at) / 1000}\n`);
  const behavior = readFileSync("behavior", "utf8");
  note("started");
  if (behavior === "fail") throw new RangeError("secret");
  // Not every exception is an `Error`.
  if (behavior === "panic") throw null;
  if (behavior === "hang") await sleep(3_600_000, undefined, { signal });
  while (existsSync("pause")) await sleep(20, undefined, { signal });
  note("finished");
}

const locks = new Client();
const stop = new AbortController();
process.once("SIGTERM", () => stop.abort());
await locks.runJob("report", { schedule: "* * * * *", max_hold_ms: 8000, signal: stop.signal }, report);
await locks.close();
