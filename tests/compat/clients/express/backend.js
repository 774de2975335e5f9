// Runs Express with its default settings. Each handler responds with the path that it was
// registered for, and reports how it reads the request. The argument is the port.
const express = require("express");

const ROUTES = [
  "/", "/login", "/report", "/items", "/admin", "/admin/*rest", "/v1/admin", "/v1/admin/*rest",
  "/v1/items", "/users/:id", "/users/:id/secret", "/public/admin/*rest", "/public/*rest",
];

const application = express();
for (const route of ROUTES) {
  application.get(route, (request, response) => {
    const list = (value) => [value ?? []].flat().map(encodeURIComponent);
    response.set("read-host", request.hostname);
    response.set("read-parameter", list(request.query.tier).join(","));
    response.set("read-header", request.get("x-tier") ?? "");
    response.set("read-identity", ["x-forwarded-client-cert", "x-api-client", "x-user"]
      .map((name) => request.get(name) ?? "").join(" "));
    response.send(route.replace(/[:*](\w+)/g, (_, name) => list(request.params[name]).join("/")));
  });
}
application.listen(Number(process.argv[2]), "127.0.0.1");
