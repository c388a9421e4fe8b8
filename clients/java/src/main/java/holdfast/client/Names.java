package holdfast.client;

import java.util.regex.Pattern;

/** Refuses the name of a lock, or the id of a job, that would differ between processes. */
final class Names {
  /** What Object.toString returns. A hash with fewer digits is rare. */
  private static final Pattern IDENTITY =
      Pattern.compile("(?<![\\w.$\\[])(\\[*+[\\w.$]++;?)@[0-9a-f]{4,8}(?![0-9a-z])");

  private Names() {}

  static void requireStable(String text) {
    for (var found = IDENTITY.matcher(text); found.find(); ) {
      Settings.require(
          !isClass(found.group(1)),
          found.group()
              + " has an object's hash code, which can differ between processes: use a field of"
              + " the object in the name or id");
    }
  }

  /** Other names have this form too, such as that of a repository with a commit. */
  private static boolean isClass(String name) {
    try {
      Class.forName(name, false, Thread.currentThread().getContextClassLoader());
      return true;
    } catch (ClassNotFoundException | LinkageError other) {
      return false;
    }
  }
}
