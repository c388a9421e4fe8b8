// Leader loops and shards. Both queue again after a loss, and after an outage has ended their work.

import type { Work } from "./client.js";
import { systemClock as clock, pauseUntil } from "./clock.js";
import type { Engine } from "./engine.js";
import { LockLost, messageOf, Refused, Unavailable, Unsupported } from "./errors.js";
import { Membership } from "./group.js";
import type { Hold } from "./hold.js";
import type { Terms } from "./messages.js";
import type { CampaignOptions, ShardOptions } from "./options.js";
import { anyOf, type Signal, Stop } from "./stop.js";
import { expectWhole, labelOf, termsOf } from "./terms.js";
import { type Ending, resultOf, run } from "./work.js";

/** After a refusal, after an outage, and before the work of a shard that has returned runs again. */
const PAUSE_MS = 1_000;
/** A session has at most 10,000 queue entries, and the membership takes one. */
const MAX_SHARDS = 9_999;
/** A chain of causes may be a cycle. */
const MAX_CAUSES = 16;

export async function lead<T>(
  engine: Engine,
  name: string,
  { value, label, signal }: CampaignOptions,
  work: Work<Hold, T>,
): Promise<T> {
  const terms = termsOf([{ name }], { value, label }, "leader");
  for (;;) {
    const hold = await campaign(engine, terms, signal);
    hold.asked.then(({ by }) => hold.stop(new LockLost(`${by} has asked for ${name}`)));
    const ending = await run(hold, work);
    await hold.release();
    if (await isFinal(engine, hold, ending, signal)) return resultOf(hold, ending);
  }
}

/** Rejects when all work has ended: with the reason of a cancellation, or with the first failure. */
export async function share(
  engine: Engine,
  group: string,
  options: ShardOptions,
  work: Work<Hold, unknown>,
): Promise<never> {
  expectWhole("count", options.count, MAX_SHARDS);
  const label = labelOf(options);
  const membership = new Membership(engine, group, options, options.count);
  const { ended } = membership;
  const failures = new Set<unknown>();
  /** The signal that ends each shard of this member, and the latest loop of any shard. */
  const owned = new Map<number, Stop>();
  const loops = new Map<number, Promise<void>>();

  async function serve(number: number, moved: Stop, earlier?: Promise<void>): Promise<void> {
    await earlier;
    const [stop, forget] = anyOf(moved, ended);
    try {
      const terms = termsOf(`${group}/shard-${number}`, { label }, "shard");
      await serveShard(engine, { ...terms, membership: membership.id }, number, stop, work);
    } catch (error) {
      const wasStopped = [stop, engine.draining].some((it) => it.aborted && error === it.reason);
      if (!wasStopped) {
        failures.add(error);
        ended.abort(error);
      }
    }
    forget();
  }

  try {
    for (;;) {
      const shards = await membership.next();
      for (const [number, moved] of owned) {
        if (shards.has(number)) continue;
        moved.abort(new LockLost(`the shard ${number} of ${group} has moved to another member`));
        owned.delete(number);
      }
      for (const number of shards) {
        if (owned.has(number)) continue;
        const moved = new Stop();
        owned.set(number, moved);
        loops.set(number, serve(number, moved, loops.get(number)));
      }
    }
  } catch (error) {
    ended.abort(error);
  }
  await Promise.all([membership.left, ...loops.values()]);
  if (failures.size > 1)
    throw new AggregateError(failures, `several shards of ${group} have failed`);
  throw failures.size > 0 ? [...failures][0] : ended.reason;
}

async function serveShard(
  engine: Engine,
  terms: Terms,
  number: number,
  stop: Stop,
  work: Work<Hold, unknown>,
): Promise<never> {
  for (;;) {
    const hold = await campaign(engine, terms, stop);
    hold.number = number;
    const ending = await run(hold, work);
    await hold.release();
    if (!(await isFinal(engine, hold, ending, stop))) continue;
    resultOf(hold, ending);
    await pauseUntil(clock, clock.now() + PAUSE_MS, stop);
  }
}

/** Ends only at a cancellation or a close, and on bad credentials, permissions or arguments. */
async function campaign(engine: Engine, terms: Terms, signal?: Signal): Promise<Hold> {
  // A drain ends a campaign even inside a job.
  const origin = { signal, outer: [] };
  for (;;) {
    try {
      return await engine.hold({ terms, waitMs: Infinity }, origin);
    } catch (error) {
      // A term can be lost before it begins, if the event loop is blocked or an operator removes it.
      const passes = [LockLost, Refused, Unavailable].some((it) => error instanceof it);
      if (!passes || error instanceof Unsupported || signal?.aborted) throw error;
      await engine.pause(clock.now() + PAUSE_MS, origin);
    }
  }
}

/** Returns whether the work has ended by itself. Otherwise the loop queues again. */
async function isFinal<T>(engine: Engine, hold: Hold, ending: Ending<T>, signal?: Signal) {
  if (ending.isStopped) return false;
  if (!("error" in ending) || !isOutage(ending.error)) return true;
  const text = `an outage has ended the work of ${hold.name}, so it queues again`;
  engine.log("requeued", `${text}: ${messageOf(ending.error)}`);
  await engine.pause(clock.now() + PAUSE_MS, { signal, outer: [] });
  return false;
}

/** Work often wraps the library's error, or gathers several. */
function isOutage(error: unknown, depth = 0): boolean {
  if (error instanceof Unavailable) return true;
  if (depth >= MAX_CAUSES || typeof error !== "object" || error === null) return false;
  const { errors, cause } = error as Partial<AggregateError>;
  const causes = Array.isArray(errors) && errors.length > 0 ? errors : [cause];
  return causes.every((it) => isOutage(it, depth + 1));
}
