package holdfast.client;

import holdfast.client.HoldfastException.LockLost;

/** One run of the work of a leader or of a shard, and what its end means for its loop. */
record Term(End end, Outcome<Void> outcome) {
  /** The pause before work that has ended by itself runs again. */
  static final double PAUSE = 1;

  enum End {
    /** It was lost, asked for or moved, so the loop queues again, and discards its exception. */
    STOPPED,
    /** The library's own outage error has ended it, so the loop queues again after a pause. */
    OUTAGE,
    /** It has returned or thrown by itself, or the client is closed. */
    FINAL
  }

  /** Runs the task on this thread, unless it is stopped already, and then releases the hold. */
  static <H extends Held> Term serve(Hold hold, Task<H, ?> task, H held) {
    Outcome<Void> outcome =
        hold.perform(
            () -> {
              task.run(held);
              return null;
            });
    hold.releaseAndWait();
    if (!(outcome.failure() instanceof Error) && hold.reasonToStop() instanceof LockLost) {
      return new Term(End.STOPPED, outcome);
    } else if (hold.reasonToStop() == null && outcome.outage().isPresent()) {
      String text = "the work under %s has ended in an outage, and queues again: %s";
      hold.core.threads.warn(
          "requeued", text.formatted(hold.ticket.names(), outcome.outage().get().getMessage()));
      return new Term(End.OUTAGE, outcome);
    }
    return new Term(End.FINAL, outcome);
  }
}
