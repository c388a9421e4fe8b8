import static java.lang.System.currentTimeMillis;

import holdfast.client.Holdfast;
import java.util.Scanner;

/** As counter.py. */
public class Counter {
  public static void main(String[] arguments) throws Exception {
    try (var hf = Holdfast.connect(); var names = new Scanner(System.in)) {
      while (names.hasNextLine()) {
        String name = names.nextLine();
        var report = new StringBuilder();
        long asked = currentTimeMillis();
        hf.lock(name).run(held -> {
          long granted = currentTimeMillis();
          long value = Long.parseLong(held.get(name + ".count").orElse("0")) + 1;
          long read = currentTimeMillis();
          held.put(name + ".count", String.valueOf(value));
          report.append(value + " " + asked + " " + granted + " " + read + " " + currentTimeMillis());
        });
        System.out.println(report + " " + currentTimeMillis());
      }
    }
  }
}
