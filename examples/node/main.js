// A tour of Kvorum's gRPC API. It loads the .proto files when it starts, so there is nothing to generate.
const path = require("node:path");
const { parseArgs, promisify } = require("node:util");
const grpc = require("@grpc/grpc-js");
const loader = require("@grpc/proto-loader");

const { address, keyspace, protos } = parseArgs({
  options: {
    address: { type: "string", default: "127.0.0.1:7101" },
    keyspace: { type: "string", default: "demo" },
    protos: { type: "string", default: path.join(__dirname, "../../api/proto") },
  },
}).values;

// Versions, leases and tokens have 64 bits, which a Number would round.
const options = { includeDirs: [protos], longs: String, enums: String, defaults: true };
const api = grpc.loadPackageDefinition(loader.loadSync(["kv.proto", "txn.proto", "watch.proto"], options)).kv.v1;

const connect = (Service) => new Service(address, grpc.credentials.createInsecure());
const deadline = Date.now() + 60_000;
const call = (client, method, request) => promisify(client[method]).call(client, request, { deadline });

async function main() {
  const kv = connect(api.Kv);
  const header = { keyspace };
  // Keys and values are Buffers: a string would be read as base64.
  const key = Buffer.from("example/order");

  // Put and get. An absent key has no entry.
  await call(kv, "Put", { header, put: { key, value: Buffer.from("new") } });
  const { entry } = await call(kv, "Get", { header, key });
  console.log(`get: ${entry.value}`);

  // A watch is established once its first reply arrives.
  const watch = connect(api.Watch).Watch({ keyspace, key }, { deadline });
  const replies = watch[Symbol.asyncIterator]();
  await replies.next();

  // Compare-and-set. The second one finds another version, which is a reply and not an error.
  for (const value of ["paid", "cancelled"]) {
    const put = { key, value: Buffer.from(value), condition: { version: entry.version } };
    const { applied } = await call(kv, "Put", { header, put });
    console.log(`compare-and-set to ${value}: ${applied}`);
  }

  // A lock ends with its lease. To wait or work for longer, call KeepLeaseAlive.
  const leases = connect(api.Leases);
  const lease = (await call(leases, "GrantLease", { keyspace, ttlMs: 30_000 })).id;
  const name = Buffer.from("example/shipping");
  const lock = await call(leases, "Lock", { keyspace, name, lease });

  // This transaction writes both keys or neither, and only while the lock is held.
  const outcome = await call(connect(api.Txn), "Transact", {
    operations: [
      { keyspace, check: { key: lock.key, condition: { present: {} } } },
      { keyspace, put: { key, value: Buffer.from("shipped") } },
      { keyspace, increment: { key: Buffer.from("example/parcels"), delta: 1 } },
    ],
  });
  if (!outcome.committed) throw new Error(`the transaction failed: ${JSON.stringify(outcome.failure)}`);
  console.log("transaction: committed");

  const { released } = await call(leases, "Unlock", { keyspace, name, lease, token: lock.token });
  console.log(`unlock: ${released}`);
  await call(leases, "RevokeLease", { keyspace, id: lease });

  for (let seen = 0; seen < 2; ) {
    for (const event of (await replies.next()).value.events) {
      console.log(`watch: ${event.kind} ${event.entry.value}`);
      seen++;
    }
  }
  watch.cancel();
}

main().catch((error) => {
  console.error(error.message);
  process.exit(1);
});
