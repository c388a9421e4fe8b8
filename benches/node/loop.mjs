// The timed clients in Node, whose protocol is in benches/report/sides.py.
//
// The first argument is `holdfast` or `gateway`. The latter is no library: it calls etcd's JSON gateway with node:http,
// and renews nothing.

const [library, isSingleLock] = process.argv.slice(2);
const own = `w/${process.pid}/`;
const setting = "w/config-100/0000000";
const name = (caller, names) => `${own}n${caller % names}`;
const nothing = () => {};
let serial = 0;

/** Each work takes the caller's number and the size, and returns that caller's step. */
async function holdfast() {
  const hf = await (await import("holdfast-client")).connect();
  const lock = (caller, names) => () => hf.lock(name(caller, names), nothing);
  return {
    lock,
    "lock-beside": async (_, held) => {
      for (let first = 0; first < held; first += 20) {
        await Promise.all(Array.from({ length: 20 }, () => hf.acquire(`${own}held${serial++}`)));
      }
      return lock(0, 1);
    },
    semaphore: (_, limit) => () => hf.lock(`${own}permits`, { limit }, nothing),
    "read-write": (caller, writeEvery) => () =>
      hf.lock(`${own}rw`, caller % writeEvery ? { mode: "shared" } : {}, nothing),
    elect: (caller, names) => () => hf.lead(name(caller, names), { value: "address" }, nothing),
    once: (caller, names) => () => hf.once(name(caller, names), `id${serial++}`, nothing),
    get: () => () => hf.get(setting),
    close: () => hf.close(),
  };
}

async function gateway() {
  const http = await import("node:http");
  const post = (method, fields) =>
    new Promise((resolve, reject) => {
      const request = http.request(
        `${process.env.ETCDCTL_ENDPOINTS}/v3/${method}`,
        { method: "POST" },
        (response) => {
          const parts = [];
          response.on("data", (part) => parts.push(part));
          response.on("end", () => {
            const text = Buffer.concat(parts).toString();
            response.statusCode === 200 ? resolve(JSON.parse(text)) : reject(new Error(text));
          });
        },
      );
      request.on("error", reject).end(JSON.stringify(fields));
    });
  const lock = async (caller, names) => {
    const request = {
      name: btoa(name(caller, names)),
      lease: (await post("lease/grant", { TTL: 900 })).ID,
    };
    return async (work = nothing) => {
      const { key } = await post("lock/lock", request);
      await work();
      await post("lock/unlock", { key });
    };
  };
  const once = async (caller, names) => {
    const locked = await lock(caller, names);
    return async () => {
      const key = btoa(`${own}once/${serial++}`);
      await post("kv/range", { key });
      await locked(async () => {
        await post("kv/range", { key });
        await post("kv/put", { key, value: btoa("x".repeat(100)) });
        await post("kv/put", { key, value: btoa("x".repeat(130)) });
      });
    };
  };
  return { lock, once, get: () => () => post("kv/range", { key: btoa(setting) }), close: nothing };
}

async function serve(works) {
  const made = new Map();
  for await (const line of (await import("node:readline")).createInterface(process.stdin)) {
    const [work, callers, size, seconds] = line.split(" ");
    const steps = made.get(`${work} ${callers} ${size}`) ?? [];
    made.set(`${work} ${callers} ${size}`, steps);
    while (steps.length < Number(callers))
      steps.push(await works[work](steps.length, Number(size)));
    const began = performance.now();
    let count = 0;
    const repeat = async (step) => {
      do {
        await step();
        count++;
      } while (performance.now() < began + Number(seconds) * 1000);
    };
    await Promise.all(steps.map(repeat));
    console.log(`${count} ${(performance.now() - began) / 1000}`);
  }
}

const works = await { holdfast, gateway }[library]();
if (isSingleLock) {
  await (await works.lock(0, 1))();
  await works.close();
} else {
  await serve(works);
  // Closing would wait for the locks that are kept.
  process.exit(0);
}
