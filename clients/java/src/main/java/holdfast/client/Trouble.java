package holdfast.client;

import holdfast.client.Answer.Verdict;
import holdfast.client.HoldfastException.Unavailable;
import holdfast.client.HoldfastException.Unsupported;

/** The failures of one call, from which its error is made when its time is over. */
final class Trouble {
  private String latest;
  private boolean isOnlyOlder = true;

  synchronized void add(Object endpoint, Answer answer, Verdict verdict) {
    latest = endpoint + ": " + answer.message();
    isOnlyOlder &= verdict == Verdict.OLDER;
  }

  /** The fallback describes a call without any answer. */
  synchronized HoldfastException toException(String fallback) {
    if (latest != null && isOnlyOlder) {
      return new Unsupported(latest + "; all members must run Holdfast 0.6.0 or later");
    }
    return new Unavailable(
        "no member has served the call in time: " + (latest == null ? fallback : latest));
  }
}
