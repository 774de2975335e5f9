// A proxyless gRPC client that calls services through xds:///NAME, using a library from 2024.
//
// Each input line has a target and a call count. Each output line has the server name or the
// numeric error status of each call.

const grpc = require("@grpc/grpc-js");
require("@grpc/grpc-js-xds").register();

const clients = {};

function buy(client) {
  const bytes = (body) => body;
  const options = { deadline: Date.now() + 10_000 };
  return new Promise((resolve) => {
    client.makeUnaryRequest("/tests.Shop/Buy", bytes, bytes, Buffer.alloc(0), options, (error, body) => {
      if (error) console.error(error.details);
      resolve(error ? error.code : body.toString());
    });
  });
}

async function main() {
  for await (const line of require("readline").createInterface({ input: process.stdin })) {
    const [target, times] = line.split(" ");
    clients[target] ??= new grpc.Client(`xds:///${target}`, grpc.credentials.createInsecure());
    const results = [];
    for (let count = 0; count < Number(times); count++) results.push(await buy(clients[target]));
    console.log(results.join(" "));
  }
}

main();
