package holdfast.client;

import holdfast.client.Connection.Listener;
import holdfast.client.Request.Route;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.function.Consumer;

/**
 * The commands of one stream, on their way to its member. A Send names its offset, so it may be
 * repeated and may overlap with others. It belongs to the session's thread.
 */
final class Channel {
  /** The members' limit for one Send. */
  private static final int MAX_COMMANDS = 1024;

  private static final int MAX_CHARS = 64 << 10;
  private static final int MAX_OVERLAPPING = 4;

  /** Commands as JSON. The id is that of an Enter, and otherwise 0. */
  private record Command(String json, long entered) {}

  /** The stream cannot continue. The id is that of an Enter which can never pass, or 0. */
  record Break(Answer answer, long entered) {}

  private final Cluster cluster;
  private final Clock clock;
  private final Link link;
  private final String id;
  private final Executor session;
  private final Consumer<Break> onBreak;
  private final Deque<Command> unconfirmed = new ArrayDeque<>();
  private final List<Future<?>> sends = new ArrayList<>();
  private long offset;
  private double hedgingDelay = Check.PATIENCE;
  private double dueAt = Clock.LONG_AGO;
  private double failingSince = Clock.NEVER;
  private boolean isClosed;

  Channel(Cluster cluster, Link link, String id, Executor session, Consumer<Break> onBreak) {
    this.cluster = cluster;
    this.link = link;
    this.id = id;
    this.session = session;
    this.onBreak = onBreak;
    clock = cluster.context.clock();
  }

  void add(String kind, Map<String, ?> fields) {
    long entered = "enter".equals(kind) ? (Long) fields.get("id") : 0;
    unconfirmed.add(new Command(Json.write(Map.of(kind, fields)), entered));
  }

  /** Sends what is due, and returns when to call it again. */
  double flush(double now) {
    if (unconfirmed.isEmpty() || sends.size() >= MAX_OVERLAPPING) {
      return Clock.NEVER;
    } else if (now >= dueAt) {
      hedgingDelay *= sends.isEmpty() ? 1 : 2;
      dueAt = now + hedgingDelay;
      send();
    }
    return dueAt;
  }

  /** It reaches the stream's own member, even through a proxy. */
  Request probe() {
    return new Request(Route.SEND, Map.of("channel", id, "probe", true));
  }

  /** Whether the commands that wait fill a whole Send. */
  boolean isFull() {
    return unconfirmed.size() >= MAX_COMMANDS;
  }

  void close() {
    isClosed = true;
    cancelSends();
  }

  private void send() {
    var batch = new ArrayList<Command>();
    int chars = 0;
    for (Command command : unconfirmed) {
      chars += command.json.length();
      if (batch.size() == MAX_COMMANDS || chars > MAX_CHARS && !batch.isEmpty()) {
        break;
      }
      batch.add(command);
    }
    String commands = String.join(",", batch.stream().map(Command::json).toList());
    String body =
        "{\"channel\":" + Json.write(id) + ",\"offset\":" + offset + ",\"commands\":[" + commands;
    long start = offset;
    var request = new Request(Route.SEND, body + "]}", Map.of());
    sends.add(post(request, answer -> ended(start, batch, answer)));
  }

  private void ended(long start, List<Command> batch, Answer answer) {
    if (start != offset) {
      return;
    }
    double now = clock.now();
    sends.removeIf(Future::isDone);
    if (answer.verdict(Route.SEND) == Answer.Verdict.SERVED && answer.status() == 200) {
      batch.forEach(it -> unconfirmed.remove());
      offset += batch.size();
      cancelSends();
      hedgingDelay = Check.PATIENCE;
      dueAt = Clock.LONG_AGO;
      failingSince = Clock.NEVER;
    } else if (answer.isOutage()) {
      boolean isFirst = failingSince > now;
      failingSince = Math.min(failingSince, now);
      double pause = cluster.timing.backoff(Clock.NEVER, now - failingSince, Math.random());
      dueAt = isFirst ? now : now + pause;
    } else {
      dueAt = Clock.NEVER;
      boolean isAlone = batch.size() == 1 && !answer.is("SUPERSEDED");
      onBreak.accept(new Break(answer, isAlone ? batch.get(0).entered : 0));
    }
  }

  private void cancelSends() {
    sends.forEach(it -> it.cancel(true));
    sends.clear();
  }

  private Future<?> post(Request request, Consumer<Answer> then) {
    Answer[] answer = {Answer.SILENCE};
    return cluster
        .context
        .threads()
        .submit(
            () -> answer[0] = cluster.post(link, request, Listener.NONE),
            () ->
                session.execute(
                    () -> {
                      if (!isClosed) {
                        then.accept(answer[0]);
                      }
                    }));
  }
}
