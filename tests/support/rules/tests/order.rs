//! The constraint solver behind the membership rule.

use holdfast_rules::membership::order::{Conflict, Order};

#[test]
fn bounds_narrow_each_other_until_nothing_is_left() {
    let mut order = Order::default();
    let [a, b, c] = [(10, 20), (0, 15), (0, 100)].map(|(from, to)| order.moment(from, to));
    order.before(a, b);
    order.before(b, c);
    assert_eq!(order.narrow(), Ok(()));
    assert_eq!((order.earliest(c), order.latest(a)), (10, 15));
    let early = order.moment(0, 5);
    order.before(c, early);
    let Err(Conflict::Bounds(_, not_before, not_after)) = order.narrow() else {
        panic!("nothing is left");
    };
    assert_eq!((not_before, not_after), (a, early));
}

#[test]
fn a_cycle_is_found_among_other_moments() {
    let mut order = Order::default();
    let [a, b, c, d, e] = [0; 5].map(|_| order.moment(0, 100));
    for (first, then) in [(a, b), (b, c), (c, d), (d, b), (d, e)] {
        order.before(first, then);
    }
    let Err(Conflict::Cycle(mut cycle)) = order.narrow() else { panic!("a cycle") };
    cycle.sort_unstable();
    assert_eq!(cycle, [b, c, d]);
}
