// Uses the console in headless Chromium, against the three nodes with TLS that `integration/http/console.rs` started.

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const fs = require("node:fs");
const https = require("node:https");
const path = require("node:path");
const { chromium } = require("playwright-core");

const { kvctl: program, certificates, nodes } = JSON.parse(process.argv[2]);
const file = (name) => path.join(certificates, name);
const origin = (index) => `https://${nodes[index].http}`;
const [ca, cert, key] = ["ca.pem", "root.pem", "root.key"].map((name) => fs.readFileSync(file(name)));
const agent = new https.Agent({ keepAlive: true, ca, cert, key });

const MARKUP = `<img src=x onerror="window.injected=1"><script>window.injected=1</script>`;
const PASSWORD = "long enough ü";

function kvctl(line, ...rest) {
  const tls = ["--cacert", file("ca.pem"), "--cert", file("root.pem"), "--key-file", file("root.key")];
  const env = { KVCTL_ENDPOINTS: nodes.map((node) => node.client).join(",") };
  return execFileSync(program, ["-q", ...tls, ...line.split(" "), ...rest], { env, input: PASSWORD })
    .toString()
    .trim();
}

// A call of the HTTP API as the administrator; resolves to its status.
const call = (method, keyspace, encodedKey, body, node = 0) =>
  new Promise((resolve) => {
    const options = { method, agent, path: `/v1/keyspaces/${keyspace}/keys/${encodedKey}` };
    const done = (response) => response.resume().on("end", () => resolve(response.statusCode));
    https
      .request(origin(node), options, done)
      .on("error", () => resolve(0))
      .end(body);
  });

const put = async (keyspace, key, value) =>
  assert.equal(await call("PUT", keyspace, encodeURIComponent(key), value), 204);

async function prepare() {
  kvctl("keyspace create flights --split-at 2013-04 --split-at 2013-07 --split-at 2013-10 --changes new");
  kvctl("keyspace create carts --mode ap --shard-by hash:4");
  kvctl("keyspace create orders --shard-by hash:6 --changes new");
  const flights = path.join(__dirname, "../../../data/flights-sample.csv.gz");
  kvctl("-k flights import --null NA --key {time_hour}/{carrier}{flight}/{origin}", flights);
  kvctl("keyspace alter flights --history 1h");
  kvctl("keyspace alter default --history 1h");
  await put("default", "big", MARKUP);
  await put("default", MARKUP, MARKUP);
  await put("default", "../a/./b\u202e\u001b", JSON.stringify({ [MARKUP]: 1, name: MARKUP, n: 2 }));
  await put("default", "big", '{"name":"big","n":9007199254740993}');
  await put("orders", "eu/1", "paid");
  assert.equal(await call("PUT", "default", "%FF%00", Buffer.from([0xfe, 0x3c])), 204);
}

// Reads and writes through two nodes until the result is called.
function load() {
  let isRunning = true;
  const client = async (_, index) => {
    for (let turn = 0; isRunning; turn++) {
      const keyspace = ["orders", "orders", "carts"][index % 3];
      await call(turn % 4 === 0 ? "PUT" : "GET", keyspace, `us/${index}`, turn % 4 === 0 ? "x" : undefined, index % 2);
    }
  };
  const clients = Array.from({ length: 3 }, client);
  return () => ((isRunning = false), Promise.all(clients));
}

const see = (page, text, within = "main") => page.locator(within).getByText(text).first().waitFor();
const press = (page, name) => page.getByRole("button", { name, exact: true }).click();
const row = (page, table, text) => page.getByRole("table", { name: table }).getByRole("row").filter({ hasText: text });
const go = (page, hash) => page.evaluate((hash) => (location.hash = hash), hash);

async function screenshot(page, name) {
  const directory = process.env.KVORUM_TEST_SCREENSHOTS;
  if (directory) await page.screenshot({ path: path.join(directory, `${name}.png`), fullPage: true });
}

async function overview(page) {
  await page.goto(origin(0));
  await see(page, /^\d+ warnings$/, "#health");
  await see(page, "there is no backup of keyspaces");
  await see(page, "15 of 15");
  assert.match(await row(page, "Keyspaces", "orders").innerText(), /\s[1-9]\d* B\s/, "the size of one row");
  const stop = load();
  // Until the plot has 30 points of reads.
  await page.waitForFunction(() => document.querySelector("path.series-0")?.getAttribute("d").split("L").length > 30);
  await see(page, /^reads [1-9]/);
  await see(page, /^p99 [\d.]+ m?s/);
  assert.match(await row(page, "Keyspaces", "carts").innerText(), /AP, lww\s+4 by hash\s+3\s+[1-9].*leaderless/s);
  await screenshot(page, "overview");
  await stop();
}

async function keyspacesByKeyboard(page) {
  await page.getByRole("heading", { level: 1 }).focus();
  for (let tabs = 0; (await page.evaluate(() => document.activeElement.textContent)) !== "flights"; tabs++) {
    assert.ok(tabs < 15);
    await page.keyboard.press("Tab");
  }
  // The focus outlasts new samples.
  for (let samples = 0; samples < 2; samples++) await page.waitForResponse("**/v1/cluster");
  await page.keyboard.press("Enter");
  await row(page, "Shards", "2013-07")
    .getByText(/node \d/)
    .waitFor();
  await see(page, /1 h: .*, back to/);
  await screenshot(page, "keyspace");
}

async function moves(page) {
  kvctl("shard transfer-leader default/1");
  await page.getByRole("link", { name: "Moves", exact: true }).click();
  await row(page, "Moves", "default/1").getByText("transfer leader").first().waitFor();
  await screenshot(page, "moves");
}

async function hotKeys(page) {
  let isShown = false;
  const read = async () => {
    while (!isShown) await call("GET", "default", encodeURIComponent(MARKUP));
  };
  const readers = Array.from({ length: 4 }, read);
  await page.getByRole("link", { name: "Load", exact: true }).click();
  await row(page, "Busiest keys", MARKUP).getByText("default/1").waitFor();
  await row(page, "Busiest shards", "default/1").waitFor();
  await screenshot(page, "load");
  isShown = true;
  await Promise.all(readers);
}

async function findingsAndBackups(page) {
  await page.locator("#health a").click();
  for (const { message } of JSON.parse(kvctl("doctor -o json")).findings) {
    // Free space and open files change between two checks.
    if (!/disk$|may open/.test(message)) await see(page, message.replaceAll("`", ""));
  }
  await see(page, "kvctl backup create DESTINATION");
  await screenshot(page, "findings");
  await go(page, "backups");
  await row(page, "Backups", "orders").getByText("no backup").waitFor();
  kvctl("-k orders backup create", file("backups"));
  await row(page, "Backups", "orders").getByText("recent").waitFor();
  await row(page, "Backups", "flights").getByText("no backup").waitFor();
  await screenshot(page, "backups");
}

async function nodeAndEvents(page) {
  await go(page, "nodes");
  await page.getByRole("link", { name: "node 2" }).click();
  await see(page, nodes[1].client);
  await row(page, "Replicas", "carts").first().waitFor();
  await row(page, "Events", "node 2 started").waitFor();
  await page.getByText("Settings").click();
  // It stays open while the page is drawn again.
  for (let samples = 0; samples < 2; samples++) await page.waitForResponse("**/v1/cluster");
  await row(page, "Settings", "raft.clock_offset_max").waitFor();
  await screenshot(page, "node");
  await go(page, "nodes/9");
  await see(page, "no such node");

  await go(page, "events");
  for (const text of ["keyspace flights was created", "backed up keyspace orders", "became the leader of shard"])
    await row(page, "Events", text).first().waitFor();
  await screenshot(page, "events");
  await page.locator(".tabs").getByText("Backups").click();
  await row(page, "Events", "was created").first().waitFor({ state: "detached" });
  await row(page, "Events", "backed up").waitFor();
}

async function filter(page) {
  await go(page, "keyspaces");
  const input = page.getByLabel("Filter by keyspace");
  // The typing spans several samples.
  await input.pressSequentially("FLI", { delay: 700 });
  await see(page, "1 of 4");
  assert.equal(await row(page, "Keyspaces", "orders").count(), 0);
  await go(page, "events");
  await row(page, "Events", "keyspace flights was created").waitFor();
  assert.equal(await row(page, "Events", "keyspace orders was created").count(), 0);
  await input.fill(MARKUP);
  await see(page, "No event.");
  await input.fill("");
  await go(page, `keyspaces/${MARKUP}`);
  await see(page, "does not exist");
}

async function keys(page) {
  await go(page, "keys/default");
  await press(page, MARKUP);
  await see(page, MARKUP, "pre");
  await see(page, /mode=cp, level=linearizable/);
  await press(page, "../a/./b\\u{202e}\\u{1b}");
  await see(page, '"n": 2', "pre");
  await screenshot(page, "markup");
  await press(page, "\\xff\\x00");
  await see(page, "\\xfe<", "pre");
  await press(page, "big");
  await see(page, "9007199254740993", "pre");
  await row(page, "Versions", MARKUP).waitFor();

  await page.getByLabel("Keyspace").selectOption("flights");
  const first = await page.locator("button.link").getByText("2013-01-01").first().innerText();
  await press(page, "Next");
  await page.getByText(first).waitFor({ state: "detached" });
  await press(page, "Previous");
  await press(page, first);
  await page.getByLabel("Prefix").fill("2013-01-01");
  await press(page, "Watch");
  await see(page, "watching");
  await put("flights", "2013-01-01 live", MARKUP);
  await row(page, "Changes", "2013-01-01 live").getByText(MARKUP).waitFor();
  await row(page, "Keys", "2013-01-01 live").waitFor();
  assert.equal(await call("DELETE", "flights", "2013-01-01%20live"), 204);
  await row(page, "Keys", "2013-01-01 live").waitFor({ state: "detached" });
  await screenshot(page, "keys");

  await go(page, "keys/carts");
  await page.getByText("default (session)").waitFor({ state: "attached" });
  await press(page, "Watch");
  await see(page, /changes/, ".notice");
}

async function query(page) {
  const run = async (keyspace, sql) => {
    await go(page, `query/${keyspace}`);
    await page.waitForFunction((name) => document.querySelector("form:has(textarea) select")?.value === name, keyspace);
    await page.locator("textarea").fill(sql);
    await page.keyboard.press("Control+Enter");
  };
  await run(
    "flights",
    "select carrier, count(*) as flights, round(avg(dep_delay), 1) as delay group by 1 order by 2 desc",
  );
  await page.getByRole("img", { name: "flights by carrier" }).waitFor();
  await page.getByLabel("Column").selectOption("delay");
  await page.getByRole("img", { name: "delay by carrier" }).locator("rect").first().waitFor();
  await screenshot(page, "query");
  await run("flights", "select day, avg(dep_delay) as delay group by 1 order by 1");
  await page.getByRole("img", { name: "delay by day" }).locator("path").waitFor();
  await screenshot(page, "query-line");
  await run("flights", "select nonsense(");
  await page.locator("main").getByRole("alert").waitFor();
  await run("default", "select name, max(n) as n group by 1");
  await row(page, "Result", "9007199254740993").waitFor();
  await row(page, "Result", MARKUP).waitFor();
  await page.locator(".chart").getByText("<img src=x").waitFor();
}

async function roles(page) {
  for (const line of ["enable", "role add viewer", "grant viewer monitor --cluster", "role add app"])
    kvctl(`auth ${line}`);
  kvctl("auth grant app read -k orders --prefix eu/");
  kvctl("auth user add vera --roles viewer");
  kvctl("auth user add shop --roles app --new-password-file -");
  await page.getByLabel("User").fill("shop");
  await page.getByLabel("Password").fill("wrong");
  await page.keyboard.press("Enter");
  await page.locator("main").getByRole("alert").waitFor();
  await screenshot(page, "sign-in");
  await go(page, "overview");
  await page.getByLabel("User").fill("shop");
  await page.getByLabel("Password").fill(PASSWORD);
  await page.keyboard.press("Enter");
  await see(page, "Your roles do not show");
  assert.doesNotMatch(await page.locator("main").innerText(), /flights/);
  assert.equal(await page.evaluate(() => sessionStorage.length + localStorage.length), 0, "a password is not stored");
  await screenshot(page, "limited");
  await go(page, "keys/orders");
  await row(page, "Keys", "eu/1").waitFor();
  await page.getByLabel("Prefix").fill("us/");
  await page.keyboard.press("Enter");
  await see(page, "Your roles do not allow this");
  await screenshot(page, "denied");

  await go(page, "query/orders");
  await page.locator("textarea").fill("select 'private'");
  await press(page, "Sign out");
  assert.equal(await page.evaluate(() => location.hash), "");
  await page.getByLabel("User").fill("shop");
  await page.getByLabel("Password").fill(PASSWORD);
  await page.keyboard.press("Enter");
  await see(page, "shop (app)", "#user");
  await go(page, "query/orders");
  assert.equal(await page.locator("textarea").inputValue(), "select * limit 20");

  await press(page, "Sign out");
  await page.getByLabel("Or a token").fill(kvctl("auth token create --for vera --ttl 1h"));
  await page.keyboard.press("Enter");
  await see(page, "vera (viewer)", "#user");
  await go(page, "overview");
  await page.reload();
  await see(page, "3 of 3");
  await see(page, "there is no backup of keyspaces");
  for (const [hash, text] of [
    ["findings", "kvctl backup create"],
    ["nodes/3", "Background tasks"],
    ["keyspaces/flights", "keyspace flights was created"],
    ["events", "node 1 started"],
    ["backups", "recent"],
    ["keys/orders", "no grant to read the keys and values of keyspace orders"],
    ["query", "no grant to read the keys and values of any keyspace"],
  ]) {
    await go(page, hash);
    await see(page, text);
    assert.doesNotMatch(await page.locator("main").innerText(), /2013-0|eu\/1/, "a monitor sees no key");
  }
  await screenshot(page, "monitor");
  await go(page, "overview");
  kvctl("backup create", file("backups"));
  await page.getByText("there is no backup").waitFor({ state: "detached" });
}

async function failures(page) {
  const shownAfter = async (signal, node, text, within) => {
    const started = Date.now();
    process.kill(nodes[node].pid, signal);
    await see(page, text, within);
    console.log(`  ${signal} of node ${node + 1}: "${text}" after ${Date.now() - started} ms`);
  };
  await shownAfter("SIGSTOP", 1, "1 node down", "#health");
  await shownAfter("SIGCONT", 1, /Healthy|warning/, "#health");
  await shownAfter("SIGKILL", 2, "1 node down", "#health");
  await row(page, "Nodes", nodes[2].client).getByText("down").waitFor();
  await see(page, "Degraded", "#health");
  await see(page, "node 3 at");
  await page.emulateMedia({ colorScheme: "dark" });
  await screenshot(page, "node-down");
  await go(page, "nodes/3");
  await see(page, "kvctl node forget 3");
  await row(page, "Events", "node 3 is down").waitFor();
  await screenshot(page, "node-page-down");
  await go(page, "overview");
  await page.setViewportSize({ width: 390, height: 800 });
  await page.waitForFunction(() => document.querySelector(".chart").viewBox.baseVal.width < 390);
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 390);
  await screenshot(page, "narrow");
  for (const [hash, text] of [
    ["findings", "Fix:"],
    ["nodes/1", "Background tasks"],
    ["events", "node 3 is down"],
    ["backups", "recent"],
  ]) {
    await go(page, hash);
    await see(page, text);
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 390, hash);
    await screenshot(page, `narrow-${hash.replace("/", "-")}`);
  }
  await shownAfter("SIGKILL", 1, "Unavailable: 2 nodes down", "#health");
  await shownAfter("SIGKILL", 0, "out of date", "#alert");
}

(async () => {
  await prepare();
  const args = ["--disable-quic", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"];
  const browser = await chromium.launch({ executablePath: process.env.KVORUM_TEST_CHROMIUM, args });
  // The nodes' CA is the test's own.
  const page = await browser.newPage({ ignoreHTTPSErrors: true, viewport: { width: 1280, height: 720 } });
  page.setDefaultTimeout(90_000);
  const faults = [];
  page.on("pageerror", (error) => faults.push(error.stack));
  page.on(
    "console",
    (it) => it.type() === "error" && !it.text().startsWith("Failed to load") && faults.push(it.text()),
  );
  page.on("request", (it) => !it.url().startsWith(origin(0)) && faults.push(`a request to ${it.url()}`));
  try {
    const health = [overview, keyspacesByKeyboard, moves, findingsAndBackups, nodeAndEvents, filter];
    for (const step of [...health, hotKeys, keys, query, roles, failures]) {
      await step(page);
      assert.equal(await page.evaluate(() => window.injected ?? document.querySelector("main img, main script")), null);
      assert.deepEqual(faults, []);
      console.log(`ok ${step.name}`);
    }
  } catch (error) {
    console.error(error, faults);
    await screenshot(page, "failure");
    process.exitCode = 1;
  }
  await browser.close();
  process.exit();
})();
