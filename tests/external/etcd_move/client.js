// The Node.js client of tests/external/etcd_move_drill.py, which describes a round.

const { once } = require("node:events");
const { readFileSync } = require("node:fs");
const { createInterface } = require("node:readline");
const { Etcd3 } = require("etcd3");

const pause = { duration: 100, next: () => pause };
const connect = () => new Etcd3({
  hosts: process.argv.slice(2),
  credentials: { rootCertificate: readFileSync("ca.crt") },
  auth: { username: "node", password: process.env.PASSWORD },
  // No circuit breaker: the library deadlocks, also with etcd, if the call that tests a recovered host has an expired token.
  faultHandling: { host: () => ({ execute: async (call) => call() }), watchBackoff: pause },
});
let client = connect();

async function round(value, deadline) {
  const previous = (await client.get("/node/data").string()) ?? "none";
  const watcher = await client.watch().key("/node/data").create();
  deadline.throwIfAborted(); // A write after the report would disturb the next round.
  const [[event]] = await Promise.all([once(watcher, "put"), client.put("/node/data").value(value).exec()]);
  await watcher.cancel();
  const [held] = (await client.get("/node/held").exec()).kvs;
  const lease = held?.lease ?? (await client.leaseClient.leaseGrant({ TTL: 30 })).ID;
  await client.put("/node/held").value("").lease(lease);
  const renewals = await client.leaseClient.leaseKeepAlive();
  renewals.write({ ID: lease });
  await once(renewals, "data");
  renewals.end();
  const outside = await client.get("/service/pg/leader").string().then(() => "allowed", String);
  return `ok ${previous} ${event.value} ${lease} ${outside}`;
}

createInterface({ input: process.stdin }).on("line", async (value) => {
  const deadline = AbortSignal.timeout(10_000);
  const late = once(deadline, "abort").then(() => "failed by timeout");
  const report = await Promise.race([round(value, deadline), late]).catch((error) => `failed ${JSON.stringify(String(error))}`);
  // Once a watcher has been refused for an expired token, the library creates no further ones, also with etcd.
  if (report.includes("Watcher canceled")) {
    client.close();
    client = connect();
  }
  console.log(report);
});
