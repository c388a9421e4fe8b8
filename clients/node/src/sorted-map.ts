// An immutable map in the order of its keys. A changed one shares most of its memory with the original,
// so a snapshot of many keys is cheap.

import { inspect } from "node:util";

/** A change copies one chunk and the list of chunks. */
const CHUNK = 256;

type Entry<V> = [key: string, value: V];

export class SortedMap<V> implements ReadonlyMap<string, V> {
  readonly size: number;
  /** None is empty. */
  readonly #chunks: readonly Entry<V>[][];

  constructor(chunks: readonly Entry<V>[][] = []) {
    this.#chunks = chunks;
    this.size = chunks.reduce((sum, it) => sum + it.length, 0);
  }

  /** `null` deletes a key. */
  with(changes: Iterable<readonly [string, V | null]>): SortedMap<V> {
    const chunks = [...this.#chunks];
    const own = new Set<Entry<V>[]>();
    for (const [key, value] of changes) {
      const at = chunkOf(chunks, key);
      const old = chunks[at] ?? [];
      const chunk = own.has(old) ? old : [...old];
      own.add(chunk);
      chunks[at] = chunk;
      const index = indexOf(chunk, key);
      const added: Entry<V>[] = value === null ? [] : [[key, value]];
      chunk.splice(index, chunk[index]?.[0] === key ? 1 : 0, ...added);
      if (chunk.length === 0) chunks.splice(at, 1);
      else if (chunk.length > CHUNK) chunks.splice(at + 1, 0, chunk.splice(CHUNK / 2));
    }
    return new SortedMap(chunks);
  }

  get(key: string): V | undefined {
    const chunk = this.#chunks[chunkOf(this.#chunks, key)] ?? [];
    const entry = chunk[indexOf(chunk, key)];
    return entry?.[0] === key ? entry[1] : undefined;
  }

  has(key: string): boolean {
    return this.get(key) !== undefined;
  }

  *entries(): Generator<[string, V], undefined> {
    for (const chunk of this.#chunks) for (const [key, value] of chunk) yield [key, value];
  }

  *keys(): Generator<string, undefined> {
    for (const [key] of this) yield key;
  }

  *values(): Generator<V, undefined> {
    for (const [, value] of this) yield value;
  }

  forEach(action: (value: V, key: string, map: this) => void, self?: unknown): void {
    for (const [key, value] of this) action.call(self, value, key, this);
  }

  [Symbol.iterator](): Generator<[string, V], undefined> {
    return this.entries();
  }

  [inspect.custom](): Map<string, V> {
    return new Map(this);
  }
}

/** The chunk that has `key`, or that would get it. */
function chunkOf<V>(chunks: readonly Entry<V>[][], key: string): number {
  return Math.max(countWhile(chunks, (it) => (it[0] as Entry<V>)[0] <= key) - 1, 0);
}

function indexOf<V>(chunk: Entry<V>[], key: string): number {
  return countWhile(chunk, ([it]) => it < key);
}

/** A binary search for the length of the beginning that satisfies `holds`. */
function countWhile<T>(items: readonly T[], holds: (item: T) => boolean): number {
  let [low, high] = [0, items.length];
  while (low < high) {
    const middle = (low + high) >> 1;
    if (holds(items[middle] as T)) low = middle + 1;
    else high = middle;
  }
  return low;
}
