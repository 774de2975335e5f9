// Exercises each API group of the npm package `etcd3`.
//
// Argument: comma-separated endpoints. Prints "kill the leader", then waits for a line on
// stdin that confirms the kill.
const assert = require('node:assert/strict');
const { once } = require('node:events');
const { setTimeout: sleep } = require('node:timers/promises');
const { Etcd3, EtcdLockFailedError } = require('etcd3');

const client = new Etcd3({ hosts: process.argv[2].split(',') });

async function keys() {
  await client.put('greeting').value('hello');
  const again = await client.put('greeting').value('again').getPrevious();
  assert.equal(again.value.toString(), 'hello');
  for (let number = 0; number < 10; number++) await client.put(`many/${number}`).value(number);
  const some = await client.getAll().prefix('many/').sort('Key', 'Descend').limit(3).keys();
  assert.deepEqual(some, ['many/9', 'many/8', 'many/7']);
  assert.equal((await client.delete().prefix('many/')).deleted, '10');

  const txn = await client
    .if('greeting', 'Value', '==', 'again')
    .then(client.put('won').value('yes'), client.get('greeting'))
    .else(client.put('won').value('no'))
    .commit();
  assert.equal(txn.succeeded, true);
  assert.equal(await client.get('won').string(), 'yes');

  await client.put('counter').value(0);
  const add = () =>
    client.stm({ retries: 20 }).transact(async (tx) => {
      await tx.put('counter').value((await tx.get('counter').number()) + 1);
    });
  await Promise.all([add(), add(), add(), add()]);
  assert.equal(await client.get('counter').number(), 4);
}

async function leases() {
  const lease = client.lease(30);
  await lease.put('leased').value('x');
  assert.equal((await lease.keepaliveOnce()).TTL, '30');
  await lease.revoke();
  assert.equal(await client.get('leased').exists(), false);
}

async function locks() {
  const held = await client.lock('lock').ttl(30).acquire();
  await assert.rejects(client.lock('lock').acquire(), EtcdLockFailedError);
  await held.release();
  await client.lock('lock').do(async () => {});
}

async function elections() {
  const election = client.election('vote', 30);
  const first = election.campaign('first');
  await once(first, 'elected');
  const seen = await election.observe();
  assert.equal(seen.leader(), 'first');
  const second = election.campaign('second');
  const changed = once(seen, 'change');
  await first.resign();
  await once(second, 'elected');
  await changed;
  assert.equal(await election.leader(), 'second');
  await second.resign();
  await seen.cancel();
}

// Retries a put. Writing the same key and value twice is harmless.
async function put(key) {
  for (let tries = 0; tries < 200; tries++) {
    try {
      return await client.put(key).value('x').options({ deadline: Date.now() + 3000 });
    } catch {
      await sleep(50);
    }
  }
  throw new Error(`no put of ${key} succeeded`);
}

// Writes, watches and holds a lease during a leader failover.
async function leaderFailover() {
  const lease = client.lease(30);
  await lease.put('kept').value('x');
  let next = 0;
  const watcher = await client.watch().prefix('count/').create();
  watcher.on('put', (pair) => {
    const number = Number(pair.key.toString().slice('count/'.length));
    assert.ok(number <= next, `the watch skipped ${next}: it continued with ${number}`);
    next = Math.max(next, number + 1);
  });

  console.log('kill the leader');
  let killed = false;
  process.stdin.once('data', () => (killed = true));
  let written = 0;
  for (let after = 0; after < 200; after += killed ? 1 : 0) await put(`count/${written++}`);
  for (let tries = 0; next < written; tries++) {
    assert.ok(tries < 400, `the watch saw ${next} of ${written}`);
    await sleep(50);
  }
  assert.equal(await client.get('kept').exists(), true);
  await watcher.cancel();
  await lease.revoke();
}

async function main() {
  for (const part of [keys, leases, locks, elections, leaderFailover]) await part();
  console.log('node: all passed');
  client.close();
  process.exit(0);
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
