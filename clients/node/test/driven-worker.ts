// The driver's worker thread: the library's, with a clock that can jump, and the deliberate defects of
// tests/clients/README.md.

import os from "node:os";
import { workerData } from "node:worker_threads";
import { workerClock as clock } from "../src/clock.js";
import { Lease } from "../src/lease.js";
import { Locks } from "../src/worker/locks.js";
import { Login } from "../src/worker/login.js";
import "../src/worker/main.js";
import { Race } from "../src/worker/race.js";
import { Requests } from "../src/worker/requests.js";
import { Session } from "../src/worker/session.js";

const { uptime } = os;
os.uptime = () => uptime() + (workerData.jumped[0] as number);

const DEFECTS: Record<string, () => void> = {
  "until-from-answer"() {
    const { renewed } = Requests.prototype;
    Requests.prototype.renewed = function (this: Requests) {
      const { ttlMs, graceMs = ttlMs / 5 } = workerData;
      this.session.usableUntil = clock.now() + 0.95 * ttlMs - graceMs;
      renewed.call(this);
    };
  },
  "leave-before-return"() {
    const { handOver } = Locks.prototype;
    Locks.prototype.handOver = function (this: Locks, ticket, attempt) {
      setInterval(() => clock.now() >= ticket.lease.stopAt && this.leave(ticket), 50);
      return handOver.call(this, ticket, attempt);
    };
  },
  "cancel-without-leave"() {
    const { leave } = Requests.prototype;
    Requests.prototype.leave = function (this: Requests, ticket) {
      if (ticket.token || ticket.error) leave.call(this, ticket);
      else ticket.hasLeft = true;
    };
  },
  "ignore-silence"() {
    const [{ keep }, { run }] = [Session.prototype, Race.prototype];
    let session: Session | undefined;
    Session.prototype.keep = function (this: Session) {
      session = this;
      keep.call(this);
    };
    Race.prototype.run = async function (this: Race, signal) {
      return /unanswered|does not respond/.test(session?.trouble ?? "")
        ? undefined
        : run.call(this, signal);
    };
  },
  "keep-refused-token"() {
    Login.prototype.forget = () => {};
  },
  "ignore-watchdog"() {
    Lease.prototype.watch = () => {};
  },
};
DEFECTS[workerData.defect]?.();
