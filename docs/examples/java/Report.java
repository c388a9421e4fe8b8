// Every instance of a service runs this timer, and one of them writes the day's report.
import holdfast.client.Holdfast;
import java.time.LocalDate;
import java.time.ZoneOffset;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;

class Report {
  static void schedule(Holdfast hf, ScheduledExecutorService timer) {
    timer.scheduleWithFixedDelay(() -> {
      try {
        var day = LocalDate.now(ZoneOffset.UTC);
        hf.once("report", day.toString()).run(attempt -> System.out.println("reporting"));
      } catch (InterruptedException stopped) {
        Thread.currentThread().interrupt();
      } catch (RuntimeException failure) {
        failure.printStackTrace(); // `once` rethrows the work's exception, which would cancel the timer.
      }
    }, 0, 10, TimeUnit.MINUTES);
  }
}
