package holdfast.client;

import holdfast.client.Answer.Verdict;
import holdfast.client.HoldfastException.Unavailable;
import holdfast.client.HoldfastException.Unsupported;

/** The failures of one call, from which its error is made when its time is over. */
final class Trouble {
  private String latest;
  private boolean isNeverHoldfast = true;

  synchronized void add(Object endpoint, Answer answer, Verdict verdict) {
    latest = endpoint + ": " + answer.message();
    isNeverHoldfast &= verdict == Verdict.NOT_HOLDFAST;
  }

  /** The fallback describes a call without any answer. */
  synchronized HoldfastException toException(String fallback) {
    if (latest != null && isNeverHoldfast) {
      return new Unsupported(latest + "; the endpoint is not a member of Holdfast");
    }
    return new Unavailable(
        "no member has served the call in time: " + (latest == null ? fallback : latest));
  }
}
