// This example registers an instance, sends its heartbeats, and watches a service and a key. When a
// member fails, it resumes on the next one. See docs/how-to/grpc-clients.md.
import { randomUUID } from "node:crypto";
import { addAbortListener } from "node:events";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";

const SERVICE = "payment";
const ADDRESS = "127.0.0.1";
const PORT = 8080;
const KEY = Buffer.from("/config/payment");

// The TTL leaves time for a heartbeat to time out and for its retries on other members.
const TTL_MS = 10_000;
const HEARTBEAT_INTERVAL_MS = 2_000;
const CALL_TIMEOUT_MS = 2_000;
const RETRY_DELAY_MS = 500;

// Another member would return these errors too.
const PERMANENT = [
  grpc.status.INVALID_ARGUMENT,
  grpc.status.NOT_FOUND,
  grpc.status.FAILED_PRECONDITION,
  grpc.status.PERMISSION_DENIED,
  grpc.status.UNAUTHENTICATED,
];

const { kvstore, etcdserverpb } = grpc.loadPackageDefinition(
  loadSync(["registry.proto", "rpc.proto"], {
    includeDirs: [join(import.meta.dirname, "../../../protos")],
    longs: String, // A lease ID has 64 bits, which a Number would round.
    enums: String,
    defaults: true,
  }),
);

if (process.argv.length !== 3) {
  console.error("usage: node main.js INSTANCE_ID");
  process.exit(1);
}
const endpoints = (process.env.KVSTORE_ENDPOINTS || "127.0.0.1:2379").split(",");
const name = { service: SERVICE, id: process.argv[2] };
const owner = { token: randomUUID(), address: ADDRESS, port: PORT, lease: "0" };

// With hasleader, a member that has lost its leader fails calls instead of serving stale data.
const metadata = new grpc.Metadata();
metadata.set("hasleader", "true");
if (process.env.KVSTORE_TOKEN) metadata.set("token", process.env.KVSTORE_TOKEN);

// This state outlives a connection.
let member = 0; // the index of the endpoint in use
const instances = new Map(); // the routable instances by ID
let serviceRevision = 0n; // the service is known up to this revision
let value; // undefined if the key does not exist
let keyRevision = 0n; // the key is known up to this revision

// Runs work on one member after another, until it succeeds, it fails permanently or the signal
// is aborted.
async function withFailover(signal, work) {
  for (;;) {
    const endpoint = endpoints[member];
    const credentials = grpc.credentials.createInsecure();
    const channel = new grpc.Channel(endpoint, credentials, {});
    const connect = (Client) => new Client(endpoint, credentials, { channelOverride: channel });
    const clients = {
      registry: connect(kvstore.registry.v1.Registry),
      kv: connect(etcdserverpb.KV),
      watch: connect(etcdserverpb.Watch),
    };
    try {
      return await work(clients, signal);
    } catch (error) {
      if (signal.aborted || PERMANENT.includes(error.code)) throw error;
      console.error(`${endpoint} failed, trying the next member: ${error.message}`);
    } finally {
      channel.close();
    }
    member = (member + 1) % endpoints.length;
    await sleep(RETRY_DELAY_MS, undefined, { signal });
  }
}

function call(client, method, request) {
  const options = { deadline: Date.now() + CALL_TIMEOUT_MS };
  return new Promise((resolve, reject) => {
    client[method](request, metadata, options, (error, response) =>
      error ? reject(error) : resolve(response),
    );
  });
}

// Yields a stream's responses, and cancels it when the caller stops reading or the signal is aborted.
async function* responses(stream, signal) {
  using _listener = addAbortListener(signal, () => stream.cancel());
  try {
    yield* stream;
  } finally {
    stream.cancel();
  }
  throw new Error("the member closed the stream");
}

// Cancels all three tasks when one fails, so a heartbeat that times out also moves the watches away
// from a member that hangs.
async function run(clients, signal) {
  const failure = new AbortController();
  const either = AbortSignal.any([signal, failure.signal]);
  await Promise.all(
    [stayRegistered, watchService, watchKey].map((task) =>
      task(clients, either).catch((error) => failure.abort(error)),
    ),
  );
  throw failure.signal.reason;
}

async function stayRegistered({ registry }, signal) {
  for (;;) {
    await renew(registry);
    await sleep(HEARTBEAT_INTERVAL_MS, undefined, { signal });
  }
}

// Sends a heartbeat, or registers the instance if it is new or has expired.
async function renew(registry) {
  if (owner.lease !== "0") {
    const { ttlS } = await call(registry, "heartbeat", { leases: [owner.lease] });
    if (ttlS[0] > 0) return;
  }
  const ports = [{ name: "http", number: PORT }];
  const instance = { name, address: ADDRESS, ports, ttlS: TTL_MS / 1000 };
  const response = await call(registry, "register", { instance, owner });
  owner.lease = response.instance.lease;
  console.log(`registered ${name.id}`);
}

function deregister({ registry }) {
  return call(registry, "deregister", { name, owner });
}

async function watchService({ registry }, signal) {
  const request = { service: { service: SERVICE }, afterRevision: String(serviceRevision) };
  for await (const response of responses(registry.watch(request, metadata), signal)) {
    if (response.isSnapshot) {
      instances.clear();
      for (const instance of response.snapshot) instances.set(instance.name.id, instance);
    }
    for (const { event, instance, left, revision } of response.events) {
      if (left) instances.delete(instance.name.id);
      else instances.set(instance.name.id, instance);
      console.log(`service: ${instance.name.id} ${event} at revision ${revision}`);
    }
    if (!response.isProgress) console.log(`routable: [${[...instances.keys()].sort().join(", ")}]`);
    serviceRevision = BigInt(response.revision);
  }
}

async function watchKey({ kv, watch }, signal) {
  for (;;) {
    if (keyRevision === 0n) {
      const { header, kvs } = await call(kv, "range", { key: KEY });
      setValue(kvs[0]);
      keyRevision = BigInt(header.revision);
    }
    await watchKeyUntilCompacted(watch, signal);
    console.error("the missed changes were compacted, reading the key again");
    keyRevision = 0n;
  }
}

async function watchKeyUntilCompacted(watch, signal) {
  const stream = watch.watch(metadata);
  stream.write({ createRequest: { key: KEY, startRevision: String(keyRevision + 1n) } });
  for await (const response of responses(stream, signal)) {
    if (response.compactRevision !== "0") return;
    if (response.canceled) {
      const isDenied = response.cancelReason.includes("PermissionDenied");
      const code = isDenied ? grpc.status.PERMISSION_DENIED : grpc.status.UNAVAILABLE;
      throw Object.assign(new Error(response.cancelReason), { code });
    }
    // The header's revision can be ahead of the events sent so far, so it is not used.
    for (const event of response.events) {
      setValue(event.type === "DELETE" ? undefined : event.kv);
      keyRevision = BigInt(event.kv.modRevision);
    }
  }
}

// Reports the key's value, unless it is already known.
function setValue(latest) {
  if (latest?.modRevision === value?.modRevision) return;
  value = latest;
  console.log(value ? `key: ${value.value} at revision ${value.modRevision}` : "key: deleted");
}

const interruption = new AbortController();
process.once("SIGINT", () => interruption.abort());
process.once("SIGTERM", () => interruption.abort());
try {
  await withFailover(interruption.signal, run);
} catch (error) {
  if (!interruption.signal.aborted) {
    console.error(error.message);
    process.exitCode = 1;
  }
}
try {
  await withFailover(AbortSignal.timeout(TTL_MS), deregister);
} catch (error) {
  console.error(`cannot deregister: ${error.message}`);
}
