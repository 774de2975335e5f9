// The service `payment`, version 2, in Node.js. SIGUSR2 toggles whether its requests fail.
const http = require("node:http");

let fails = false;
process.on("SIGUSR2", () => { fails = !fails; });
http.createServer((request, response) => {
  response.statusCode = fails ? 500 : 200;
  response.end(fails ? "out of money\n" : "paid by v2 (Node.js)\n");
}).listen(Number(process.env.PORT), process.env.HOST);
