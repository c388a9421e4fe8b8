package holdfast.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import holdfast.client.Request.Route;
import java.net.InetAddress;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.BooleanSupplier;
import org.junit.jupiter.api.Test;

/** How clients spread over members and over time. */
class SpreadTest extends Scene {
  @Test
  void aClientReturnsOnlyWhenItsFirstMemberServesAgain() throws Exception {
    options.listedOrder(false);
    Held held = connect().lock("a").acquire();
    String first = await(Route.GREETING).member();
    when(it -> first.equals(it.member()) && it.route() != Route.QUESTION, request -> NO_LEADER);
    renewUntil(() -> seen(Route.GREETING).size() > 3);
    assertNotEquals(first, member());
    script = request -> null;
    renewUntil(() -> first.equals(member()));
    held.check();
    eventually(() -> open.size() == 2);
  }

  @Test
  void aForeignMemberAtTheFirstAddressGetsOnlyTheQuestion() throws Exception {
    options.listedOrder(false);
    connect().lock("a").acquire();
    String first = await(Route.GREETING).member();
    when(it -> first.equals(it.member()), request -> memberOf("other"));
    renewUntil(
        () -> seen(Route.QUESTION).stream().filter(it -> first.equals(it.member())).count() > 6);
    assertEquals(1, seen(Route.GREETING).size());
  }

  @Test
  void returnsToAMemberThatFlapsBackOff() throws Exception {
    options.listedOrder(false);
    Held held = connect().lock("a").acquire();
    String first = await(Route.GREETING).member();
    var times = new CopyOnWriteArrayList<Double>();
    when(
        it -> first.equals(it.member()),
        request -> {
          if (request.route() == Route.GREETING) {
            times.add(core.clock.now());
          }
          return request.route() == Route.RENEW ? NO_LEADER : null;
        });
    renewUntil(() -> times.size() > 6);
    assertTrue(times.get(6) - times.get(5) >= 300);
    held.check();
  }

  @Test
  void aClientFollowsTheAddressesOfItsName() throws Exception {
    var all = new ArrayList<InetAddress>();
    for (String address :
        List.of("10.0.0.1", "10.0.0.2", "10.0.1.1", "10.0.1.2", "10.0.1.3", "::1")) {
      all.add(InetAddress.getByName(address));
    }
    addresses = all.subList(0, 2);
    options.endpoints("name").listedOrder(false);
    connect().lock("a").acquire();
    addresses = all.subList(2, all.size());
    renewUntil(() -> member().startsWith("10.0.1."));
    assertNoReturn();
  }

  @Test
  void aNameThatHasHadOnlyOneAddressIsNotLookedUp() throws Exception {
    addresses = List.of(InetAddress.getByName("10.0.0.1"));
    options.endpoints("name").listedOrder(false);
    connect().lock("a").acquire();
    assertNoReturn();
    assertEquals(List.of(), lookedUpAt);
  }

  @Test
  void lookUpsBecomeRareWhileTheAnswerStaysAndFrequentWhenItChanges() throws Exception {
    List<InetAddress> all =
        List.of(InetAddress.getByName("10.0.0.1"), InetAddress.getByName("10.0.0.2"));
    addresses = all;
    options.endpoints("name");
    connect();
    var name = new Addresses(core.cluster.context, core.settings.endpoints.get(0));
    name.get();
    expectIntervals(name, 15, 30, 60, 120, 240, 300);
    addresses = List.of(all.get(1), all.get(0));
    expectIntervals(name, 300, 300);
    addresses = all.subList(0, 1);
    expectIntervals(name, 300, 15, 30);
  }

  @Test
  void writesStayWithTheMemberThatServesThemWhileTheRenewalsReturn() throws Exception {
    options.listedOrder(false);
    Held held = connect().lock("a").acquire();
    String first = await(Route.GREETING).member();
    when(it -> first.equals(it.member()) && it.route() != Route.QUESTION, request -> NO_LEADER);
    held.put("k", "v");
    renewUntil(() -> !first.equals(member()));
    script = request -> null;
    renewUntil(() -> first.equals(member()));
    for (int write = 0; write < 20; write++) {
      renewAfter(RENEWAL_DUE);
      held.put("k", "v");
    }
    assertEquals(1, seen(Route.PUT).stream().filter(it -> first.equals(it.member())).count());
  }

  @Test
  void aClientWithTheListedOrderStays() throws Exception {
    connect().lock("a").acquire();
    failOnce();
    assertNoReturn();
  }

  @Test
  void theRenewalAfterAFailoverComesEarly() throws Exception {
    connect().lock("a").acquire();
    Lease lease = core.holds.all().iterator().next().lease;
    // About every second draw is that early.
    eventually(
        () -> {
          failOnce();
          double renewedAt = lease.stopAt() - STOP;
          return lease.renewAt(0) < renewedAt + RENEWAL_DUE / 2;
        });
  }

  /** The margin is for the real time that passes too. */
  private void expectIntervals(Addresses name, int... intervals) throws InterruptedException {
    for (int seconds : intervals) {
      int before = lookedUpAt.size();
      suspend(0.6 * seconds);
      name.get();
      assertEquals(before, lookedUpAt.size());
      suspend(0.4 * seconds);
      name.get();
      assertEquals(before + 1, lookedUpAt.size());
    }
  }

  private void failOnce() {
    var isFirst = new AtomicBoolean(true);
    when(Route.RENEW, request -> isFirst.getAndSet(false) ? NO_LEADER : null);
    renewAfter(RENEWAL_DUE);
  }

  private void assertNoReturn() {
    int greetings = seen(Route.GREETING).size();
    double until = core.clock.now() + 400;
    renewUntil(() -> core.clock.now() > until);
    assertEquals(greetings, seen(Route.GREETING).size());
  }

  private void renewUntil(BooleanSupplier condition) {
    eventually(
        () -> {
          renewAfter(RENEWAL_DUE);
          return condition.getAsBoolean();
        });
  }

  private String member() {
    List<Seen> renewals = seen(Route.RENEW);
    return renewals.get(renewals.size() - 1).member();
  }
}
