// The timed clients in Node, whose protocol is in benches/report/sides.py.
//
// The first argument is `holdfast` or `gateway`. The latter is no library: it calls etcd's JSON gateway with node:http,
// and renews nothing.

const [library, isSingleLock] = process.argv.slice(2);
const own = `w/${process.pid}/`;
const key = `${own}key`;
const config = (keys) => `w/config-${keys}/`;
const shardCount = 256;
const name = (caller, names) => `${own}n${caller % names}`;
const nothing = () => {};
let serial = 0;

/** Counts events. Only one caller at a time may wait for a count. */
class Tally {
  #count = 0;
  #check = nothing;

  add(change) {
    this.#count += change;
    this.#check();
  }

  reach(count) {
    return new Promise((resolve) => {
      this.#check = () => this.#count >= count && resolve();
      this.#check();
    });
  }

  async take(count) {
    await this.reach(count);
    this.add(-count);
  }
}

/** Waits until all observers have the value. */
async function proclaim(hf, observers) {
  const seen = new Tally();
  const term = await new Promise((resolve) => {
    hf.lead(`${own}leader`, { value: "first" }, (held) => new Promise(() => resolve(held)));
  });
  const observe = async () => {
    for await (const _ of hf.observe(`${own}leader`)) seen.add(1);
  };
  Array.from({ length: observers }, observe);
  await seen.take(observers);
  return () => Promise.all([term.proclaim(`${serial++}`), seen.take(observers)]);
}

/** A guest joins and leaves, and all members see both. */
async function group(hf, members) {
  const seen = new Tally();
  const follow = async (_, number) => {
    let hadGuest;
    for await (const ids of await hf.group(`${own}group`, { member: `host-${number}` })) {
      if (ids.includes("guest") !== hadGuest) seen.add(1);
      hadGuest = ids.includes("guest");
    }
  };
  Array.from({ length: members }, follow);
  await seen.take(members);
  return async () => {
    const guest = await hf.group(`${own}group`, { member: "guest" });
    await seen.take(members);
    await guest.leave();
    await seen.take(members);
  };
}

/** A guest joins until it has half of its share, and leaves until the others have all. */
function shards(hf, members) {
  const [hosts, guest] = [new Tally(), new Tally()];
  const share = (member, owned, signal) =>
    hf.shards(`${own}shards`, { count: shardCount, member, signal }, async (shard) => {
      owned.add(1);
      await new Promise((resolve) => shard.signal.addEventListener("abort", resolve));
      owned.add(-1);
    });
  Array.from({ length: members }, (_, number) => share(`host-${number}`, hosts));
  return async () => {
    const visit = new AbortController();
    const sharing = share("guest", guest, visit.signal);
    await Promise.race([sharing, guest.reach(Math.floor(shardCount / (members + 1) / 2))]);
    visit.abort();
    await sharing.catch(nothing);
    await hosts.reach(shardCount);
  };
}

/** Each work takes the caller's number and the size, and returns that caller's step. */
async function holdfast() {
  const label = process.env.LABEL;
  const onLock = (event) => {
    event.label = label;
  };
  const hf = await (await import("holdfast-client")).connect(label ? { onLock } : {});
  const put = (keys, size) => {
    const value = Buffer.alloc(size, "x");
    return () => keys.put(key, value);
  };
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
    all: (_, count) => {
      const names = Array.from({ length: count }, (_, number) => name(number, count));
      return () => hf.lock(names, nothing);
    },
    put: (_, size) => put(hf, size),
    fenced: async (_, size) => put(await hf.acquire(`${own}fence`), size),
    get: async (_, size) => {
      await put(hf, size)();
      return () => hf.get(key);
    },
    publish: () => () => hf.publish(`${own}address`, `${serial++}`),
    "view-load": (_, keys) => async () => (await hf.view(config(keys))).close(),
    "view-change": async (_, keys) => {
      const changes = (await hf.view(config(keys)))[Symbol.asyncIterator]();
      await changes.next();
      return async () => {
        await hf.put(`${config(keys)}changing`, `${own}${serial++}`);
        await changes.next();
      };
    },
    proclaim: (_, observers) => proclaim(hf, observers),
    group: (_, members) => group(hf, members),
    shards: (_, members) => shards(hf, members),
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
      const held = await post("lock/lock", request);
      await work();
      await post("lock/unlock", { key: held.key });
    };
  };
  const once = async (caller, names) => {
    const locked = await lock(caller, names);
    return async () => {
      const record = btoa(`${own}once/${serial++}`);
      await post("kv/range", { key: record });
      await locked(async () => {
        await post("kv/range", { key: record });
        await post("kv/put", { key: record, value: btoa("x".repeat(100)) });
        await post("kv/put", { key: record, value: btoa("x".repeat(130)) });
      });
    };
  };
  const put = (_, size) => {
    const value = Buffer.alloc(size, "x");
    return () => post("kv/put", { key: btoa(key), value: value.toString("base64") });
  };
  const get = async (_, size) => {
    await put(0, size)();
    return async () =>
      Buffer.from((await post("kv/range", { key: btoa(key) })).kvs[0].value, "base64");
  };
  return { lock, once, put, get, close: nothing };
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
