// A Spring Boot application that charges once a day, on whichever instance comes first.
//
// While one instance charges, the others wait in `once` as standbys. Each occupies a thread of the scheduler, which has
// only one by default, so add these lines to application.properties. Without the second, an application on virtual
// threads would exit.
//
//     spring.task.scheduling.pool.size=4
//     spring.main.keep-alive=true
package billing;

import holdfast.client.Holdfast;
import holdfast.client.HoldfastException;
import java.time.*;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.context.event.*;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.scheduling.annotation.*;
import org.springframework.stereotype.Component;
import org.springframework.transaction.annotation.Transactional;

@SpringBootApplication
@EnableScheduling
public class Billing {
  public static void main(String[] arguments) {
    SpringApplication.run(Billing.class, arguments);
  }

  @Bean
  Holdfast holdfast() {
    return Holdfast.create(); // The application also starts during an outage.
  }

  @Component
  static class Books {
    private final JdbcTemplate db;

    Books(JdbcTemplate db) {
      this.db = db;
    }

    @Transactional
    public void charge(String day) {
      db.update("INSERT INTO charged VALUES (?)", day);
    }
  }

  @Component
  record Nightly(Holdfast hf, Books books) {
    @Scheduled(fixedDelay = 600_000)
    void run() throws InterruptedException {
      String day = LocalDate.now(ZoneOffset.UTC).toString();
      try {
        hf.once("billing/nightly", day).run(attempt -> books.charge(day)); // It commits before the record.
      } catch (HoldfastException.Closed shutdown) {
        // Another instance takes over.
      }
    }

    // Without this listener, Spring would wait 30 s for a standby before it closes the client.
    @EventListener(ContextClosedEvent.class)
    void close() {
      hf.close();
    }
  }
}
