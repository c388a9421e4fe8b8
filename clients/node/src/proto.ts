// The fields that this package reads of the members' messages, as their JSON has them: bytes are
// base64, numbers of 64 bits are strings, and zero and empty values are absent.

export interface Pair {
  key?: string;
  value?: string;
  mod_revision?: string;
  lease?: string;
}

export interface TxnResponse {
  succeeded?: boolean;
  responses?: { response_range?: { kvs?: Pair[] } }[];
}

export interface Entry {
  token?: string;
  owner?: string;
  value?: string;
  weight?: number;
  limit?: number;
  label?: string;
  kind?: string;
}

export interface Lock {
  holder?: Entry;
  holders?: Entry[];
  waiters?: Entry[];
  holding?: string;
  waiting?: string;
}

export interface BusyName {
  id?: string;
  name?: string;
  holder?: Entry;
}

export interface HeldName {
  name?: string;
  key?: string;
  weight?: number;
  limit?: number;
  slot?: number;
  floor?: string;
}

export interface Granted {
  id: string;
  token: string;
  places?: HeldName[];
  obstacle?: BusyName;
}

export interface BlockedName {
  id: string;
  name?: string;
  waited_ms?: string;
  waiting?: string;
  gave_up?: string;
  waiter?: Entry;
}

/** A heartbeat has none of these. */
export interface SessionResponse {
  attached?: { lease?: string; ttl_seconds?: string };
  renewed?: { ping_id?: string };
  queued?: { id: string; obstacle?: BusyName };
  granted?: Granted;
  busy?: BusyName;
  explained?: BusyName;
  blocking?: BlockedName;
  refused?: { id?: string; command?: string; reason?: string; message?: string };
  relaxed?: { id: string };
  asked?: { id: string; by?: string; reason?: string };
  lost?: { id: string; cause?: string; reason?: string };
  left?: { id: string };
  closed?: object;
  move?: object;
}

export interface FollowResponse {
  cursor?: string;
  reset?: boolean;
  more?: boolean;
  revision?: string;
  events?: { type?: "DELETE"; kv?: Pair }[];
  election?: { leader?: { value?: string; term?: string; owner?: string } };
  group?: { joined?: string[]; left?: string[]; shards?: number[] };
}
