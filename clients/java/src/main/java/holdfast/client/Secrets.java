package holdfast.client;

import java.io.File;
import java.util.regex.Pattern;

/**
 * Keeps a key, password or token that was given in the wrong option out of errors and logs. A
 * password cannot be recognized, so a value is shown only if it evidently is what its option takes.
 */
final class Secrets {
  private static final Pattern KNOWN =
      Pattern.compile(
          String.join(
              "|",
              "-----BEGIN",
              // PEM or DER in base64.
              "(?<![A-Za-z0-9+/])(?=[A-Za-z0-9+/]{60})(LS0t|M[IHCE])",
              // A JSON Web Token.
              "\\beyJ[\\w-]+\\.[\\w-]+\\.",
              // A login in a URL. A Path keeps only one of its slashes.
              "\\w:/.*@"));

  private static final Pattern PATH_START = Pattern.compile("(\\.{1,2}|~)?/|\\\\|[A-Za-z]:[\\\\/]");
  private static final Pattern PATH_END =
      Pattern.compile("\\.(pem|crt|cer|key|txt|ya?ml|json|conf|env|db)$");

  private Secrets() {}

  static boolean hasKnown(String text) {
    return KNOWN.matcher(text).find();
  }

  /** Whether the text is evidently the path of a file, and not its content. */
  static boolean isPath(String text) {
    var file = new File(text);
    if (text.contains("\n") || text.contains("\r") || hasKnown(text)) {
      return file.exists();
    }
    return PATH_START.matcher(text).lookingAt()
        || PATH_END.matcher(text).find()
        || (file.getParent() == null ? file : file.getParentFile()).exists();
  }
}
