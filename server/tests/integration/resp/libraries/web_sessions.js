// Keeps a visitor signed in with express-session, which prolongs a session at each request without writing it.
// Arguments: the URLs of three nodes, each of which gets a web server.

const assert = require("node:assert/strict");
const { once } = require("node:events");
// The package exports itself only to `import`, which ignores NODE_PATH.
const { RedisStore } = require(`${process.env.NODE_PATH}/connect-redis/dist/connect-redis.js`);
const express = require("express");
const session = require("express-session");
const { createClient } = require("redis");

const HOUR_S = 3_600;

async function start(url) {
  const client = await createClient({ url }).connect();
  const site = express();
  const store = new RedisStore({ client });
  site.use(session({ store, secret: "test", resave: false, saveUninitialized: false, cookie: { maxAge: HOUR_S * 1_000 } }));
  site.get("/in", (request, response) => {
    request.session.user = "ada";
    response.send(request.sessionID);
  });
  site.get("/who", (request, response) => response.send(request.session.user ?? "nobody"));
  site.get("/out", (request, response) => request.session.destroy(() => response.end()));
  const server = site.listen(0, "127.0.0.1");
  await once(server, "listening");
  const get = (path, cookie = "") => fetch(`http://127.0.0.1:${server.address().port}${path}`, { headers: { cookie } });
  return { client, server, get };
}

async function main() {
  const sites = await Promise.all(process.argv.slice(2).map(start));
  const signedIn = await sites[0].get("/in");
  const cookie = signedIn.headers.get("set-cookie").split(";")[0];
  const key = `sess:${await signedIn.text()}`;
  for (const { client, get } of sites) {
    await client.expire(key, 600);
    assert.equal(await (await get("/who", cookie)).text(), "ada");
    assert.ok((await client.ttl(key)) > HOUR_S / 2, "the request has prolonged the session");
  }
  await (await sites[1].get("/out", cookie)).text();
  assert.equal(await (await sites[2].get("/who", cookie)).text(), "nobody");
  for (const { client, server } of sites) {
    server.close();
    await client.close();
  }
}

main();
