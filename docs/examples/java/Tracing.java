// Leads from a slow request to the one that has blocked it, with Flight Recorder and Dropwizard Metrics:
//
//   java -XX:StartFlightRecording=filename=shop.jfr Tracing 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01
//   jfr print --events holdfast.LockWait shop.jfr
import com.codahale.metrics.ConsoleReporter;
import com.codahale.metrics.MetricRegistry;
import holdfast.client.Holdfast;
import holdfast.client.LockEvent;
import holdfast.client.Options;
import java.time.Duration;
import java.util.Locale;
import java.util.concurrent.TimeUnit;
import java.util.regex.Pattern;
import jdk.jfr.Event;
import jdk.jfr.Name;
import jdk.jfr.Timespan;
import jdk.jfr.Timestamp;

class Tracing {
  /** The W3C traceparent of this thread's request. With a tracer, read it from the current span instead. */
  static final ThreadLocal<String> CURRENT = new ThreadLocal<>();

  static final Pattern TRACEPARENT = Pattern.compile("00-([0-9a-f]{32})-([0-9a-f]{16})-[0-9a-f]{2}");
  static final MetricRegistry METRICS = new MetricRegistry();

  /** A wait, with the fields that its span would have in a tracer. */
  @Name("holdfast.LockWait")
  static class LockWait extends Event {
    @Timestamp long requested;
    @Timespan long waited;
    String locks, outcome, traceparent, holder, holderTraceId, holderSpanId;
  }

  static void onLock(LockEvent event) {
    switch (event.phase()) {
      case REQUESTED -> {
        if (event.label().isEmpty()) {
          event.setLabel(CURRENT.get());
        }
      }
      case WAITED -> {
        measure("wait", event, event.waited());
        record(event);
      }
      case HELD -> measure("hold", event, event.held());
    }
  }

  /** A metric for each name or label would grow without a limit. */
  static void measure(String what, LockEvent event, Duration time) {
    String name = MetricRegistry.name("holdfast", event.kind().name(), what, event.outcome().orElseThrow().name());
    METRICS.timer(name.toLowerCase(Locale.ROOT)).update(time.toNanos(), TimeUnit.NANOSECONDS);
  }

  static void record(LockEvent event) {
    var wait = new LockWait();
    wait.requested = event.requestedAt().toEpochMilli();
    wait.waited = event.waited().toNanos();
    wait.locks = String.join(", ", event.names());
    wait.outcome = event.outcome().orElseThrow().name();
    wait.traceparent = event.label(); // An asynchronous wait ends on a thread without CURRENT.
    event.obstacle().ifPresent(obstacle -> {
      wait.holder = obstacle.holder().owner();
      var link = TRACEPARENT.matcher(obstacle.holder().label());
      if (link.matches()) {
        wait.holderTraceId = link.group(1);
        wait.holderSpanId = link.group(2);
      }
    });
    wait.commit();
  }

  public static void main(String[] arguments) throws InterruptedException {
    try (var hf = Holdfast.connect(new Options().onLock(Tracing::onLock))) {
      CURRENT.set(arguments[0]); // A web server takes it from the request's header.
      hf.lock("shop/customer/7").run(held -> held.put("shop/order/1", "paid"));
    }
    ConsoleReporter.forRegistry(METRICS).build().report();
  }
}
