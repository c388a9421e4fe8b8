//! The existing keys, in a B+ tree that counts them.
//!
//! Each inner node stores the number of keys below each child, so the number of keys in a range is the
//! difference of two ranks. The tree is copy-on-write: a clone shares the root, and a change copies the
//! shared nodes on its path.
//!
//! ```text
//!              [ 3 |d| 2 ]           three keys before d, two from d on
//!             /           \
//!       [ a b c ]       [ d e ]
//! ```
//!
//! A node stores its keys in one buffer ([`PrefixedKeys`]) rather than as [`bytes::Bytes`]. Every insert
//! copies a leaf, and cloning reference-counted keys would cost a cache miss per key. The price is that the
//! keys, without their common prefixes, are in memory a second time, which is why leaves are limited in
//! bytes, too.

use std::sync::Arc;

use super::prefixed_keys::{PrefixedKeys, common_prefix_bytes};
use holdfast_base::types::KeyRange;

/// A leaf above either limit is split, unless it has a single key.
const MAX_LEAF_KEYS: usize = 64;
const MAX_LEAF_BYTES: usize = 4096;

/// An inner node with more children than this is split.
const MAX_CHILDREN: usize = 24;

/// A node below a quarter of its limits underflows and is merged with a neighbour.
const UNDERFLOW_DIVISOR: usize = 4;

/// A set of keys that counts the keys in a range without a scan.
#[derive(Clone, Default)]
pub struct CountedKeys {
    root: Arc<Node>,
    keys: usize,
}

impl CountedKeys {
    /// A set of `keys`, which must be sorted.
    pub fn from_sorted<'a>(keys: impl Iterator<Item = &'a [u8]>) -> CountedKeys {
        let mut count = 0;
        let mut leaves = vec![PrefixedKeys::default()];
        for key in keys {
            count += 1;
            let leaf = leaves.last_mut().expect("the list starts with one leaf");
            leaf.insert(leaf.len(), key);
            if is_full(leaf) {
                let next = leaf.split_off(leaf.len() - 1);
                leaf.shrink();
                leaves.push(next);
            }
        }
        let mut separators: Vec<Vec<u8>> =
            leaves.windows(2).map(|pair| separator_between(&pair[0], &pair[1])).collect();
        let mut level: Vec<Child> = leaves
            .into_iter()
            .map(|keys| Child { keys: keys.len(), node: Arc::new(Node::Leaf(keys)) })
            .collect();
        while level.len() > 1 {
            (level, separators) = build_parents(level, separators);
        }
        let root = level.pop().expect("there is at least one leaf").node;
        CountedKeys { root, keys: count }
    }

    /// Adds `key`, which must not be in the set.
    pub fn insert(&mut self, key: &[u8]) {
        self.keys += 1;
        if let Some((separator, right)) = insert(&mut self.root, key) {
            let mut separators = PrefixedKeys::default();
            separators.insert(0, &separator);
            let left = Child { keys: self.keys - right.keys, node: std::mem::take(&mut self.root) };
            self.root = Arc::new(Node::Inner(Inner { separators, children: vec![left, right] }));
        }
    }

    /// Removes `key`, which must be in the set.
    pub fn remove(&mut self, key: &[u8]) {
        self.keys -= 1;
        remove(&mut self.root, key);
        // The root has no neighbour to merge with.
        while let Node::Inner(inner) = &*self.root
            && let [only] = &inner.children[..]
        {
            self.root = only.node.clone();
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        let mut node = &*self.root;
        loop {
            match node {
                Node::Leaf(keys) => return keys.find(key).is_ok(),
                Node::Inner(inner) => node = &*inner.children[inner.child_index(key)].node,
            }
        }
    }

    pub fn len(&self) -> usize {
        self.keys
    }

    /// The number of keys smaller than `key`.
    pub fn rank(&self, key: &[u8]) -> usize {
        let (mut node, mut rank) = (&*self.root, 0);
        loop {
            match node {
                Node::Leaf(keys) => return rank + keys.find(key).unwrap_or_else(|at| at),
                Node::Inner(inner) => {
                    let at = inner.child_index(key);
                    rank += inner.children[..at].iter().map(|child| child.keys).sum::<usize>();
                    node = &*inner.children[at].node;
                }
            }
        }
    }

    /// The key with this rank.
    pub fn key_at_rank(&self, mut rank: usize) -> Option<Vec<u8>> {
        if rank >= self.keys {
            return None;
        }
        let mut node = &*self.root;
        loop {
            match node {
                Node::Leaf(keys) => return Some(keys.get(rank)),
                Node::Inner(inner) => {
                    let mut children = inner.children.iter();
                    let below = children.find(|child| {
                        let is_below = rank < child.keys;
                        rank -= if is_below { 0 } else { child.keys };
                        is_below
                    });
                    node = &*below.expect("the counts of the children add up").node;
                }
            }
        }
    }

    /// The number of keys in `range`.
    pub fn count(&self, range: &KeyRange) -> usize {
        match range {
            KeyRange::One(key) => usize::from(self.contains(key)),
            KeyRange::Span { .. } if range.is_empty() => 0,
            KeyRange::Span { start, end } => self.rank(end) - self.rank(start),
            KeyRange::From(start) => self.keys - self.rank(start),
        }
    }
}

#[derive(Clone)]
enum Node {
    Leaf(PrefixedKeys),
    Inner(Inner),
}

impl Default for Node {
    fn default() -> Node {
        Node::Leaf(PrefixedKeys::default())
    }
}

/// `separators[n]` is larger than every key below child `n`, and not larger than any key below child `n + 1`.
#[derive(Clone)]
struct Inner {
    separators: PrefixedKeys,
    children: Vec<Child>,
}

#[derive(Clone)]
struct Child {
    /// The number of keys below it.
    keys: usize,
    node: Arc<Node>,
}

impl Inner {
    fn child_index(&self, key: &[u8]) -> usize {
        match self.separators.find(key) {
            Ok(at) => at + 1,
            Err(at) => at,
        }
    }

    fn keys(&self) -> usize {
        self.children.iter().map(|child| child.keys).sum()
    }

    /// Keeps the first `at` children; returns the others, and the separator before them.
    fn split_off(&mut self, at: usize) -> (Vec<u8>, Inner) {
        let inner = Inner {
            children: self.children.split_off(at),
            separators: self.separators.split_off(at),
        };
        let separator = self.separators.get(at - 1);
        self.separators.remove(at - 1);
        (separator, inner)
    }

    /// Merges child `at`, which underflows, with a neighbour, and splits the result in the middle if it is
    /// too large.
    fn rebalance(&mut self, at: usize) {
        let left = at.saturating_sub(1);
        let separator = self.separators.get(left);
        self.separators.remove(left);
        let right = self.children.remove(left + 1);
        let child = &mut self.children[left];
        child.keys += right.keys;
        let split = match (Arc::make_mut(&mut child.node), &*right.node) {
            (Node::Leaf(keys), Node::Leaf(more)) => {
                keys.append(more);
                is_full(keys).then(|| split_leaf(keys, keys.len() / 2))
            }
            (Node::Inner(inner), Node::Inner(more)) => {
                inner.separators.insert(inner.separators.len(), &separator);
                inner.separators.append(&more.separators);
                inner.children.extend_from_slice(&more.children);
                (inner.children.len() > MAX_CHILDREN)
                    .then(|| split_inner(inner, inner.children.len() / 2))
            }
            _ => unreachable!("all leaves are at the same depth"),
        };
        if let Some((separator, right)) = split {
            self.insert_sibling(left, separator, right);
        }
    }

    /// Inserts the node that was split off child `at`.
    fn insert_sibling(&mut self, at: usize, separator: Vec<u8>, right: Child) {
        self.children[at].keys -= right.keys;
        self.separators.insert(at, &separator);
        self.children.insert(at + 1, right);
    }
}

/// The upper part of a node that was too large, and the separator before it.
type Split = (Vec<u8>, Child);

/// The shortest separator between two leaves. Its length matters because inner nodes are copied more often
/// than any leaf.
fn separator_between(left: &PrefixedKeys, right: &PrefixedKeys) -> Vec<u8> {
    let (last, mut first) = (left.get(left.len() - 1), right.get(0));
    first.truncate(common_prefix_bytes(&last, &first) + 1);
    first
}

/// Builds the parents of a level of nodes. `separators` are those between the nodes; returns those between
/// the parents, too.
fn build_parents(level: Vec<Child>, separators: Vec<Vec<u8>>) -> (Vec<Child>, Vec<Vec<u8>>) {
    // The children are spread evenly, so that no parent has less than two.
    let (nodes, groups) = (level.len(), level.len().div_ceil(MAX_CHILDREN));
    let (mut level, mut separators) = (level.into_iter(), separators.into_iter());
    let (mut parents, mut between) = (Vec::with_capacity(groups), Vec::with_capacity(groups));
    for group in 0..groups {
        let size = nodes / groups + usize::from(group < nodes % groups);
        let children: Vec<Child> = level.by_ref().take(size).collect();
        let mut keys = PrefixedKeys::default();
        separators
            .by_ref()
            .take(size - 1)
            .for_each(|separator| keys.insert(keys.len(), &separator));
        between.extend(separators.next());
        let inner = Inner { separators: keys, children };
        parents.push(Child { keys: inner.keys(), node: Arc::new(Node::Inner(inner)) });
    }
    (parents, between)
}

fn is_full(leaf: &PrefixedKeys) -> bool {
    leaf.len() > MAX_LEAF_KEYS || leaf.len() > 1 && leaf.bytes() > MAX_LEAF_BYTES
}

fn split_leaf(keys: &mut PrefixedKeys, at: usize) -> Split {
    let right = keys.split_off(at);
    let separator = separator_between(keys, &right);
    (separator, Child { keys: right.len(), node: Arc::new(Node::Leaf(right)) })
}

fn split_inner(inner: &mut Inner, at: usize) -> Split {
    let (separator, right) = inner.split_off(at);
    (separator, Child { keys: right.keys(), node: Arc::new(Node::Inner(right)) })
}

fn insert(node: &mut Arc<Node>, key: &[u8]) -> Option<Split> {
    // Keys are often created in ascending order: then the left node gets no more of them, and is
    // left full.
    let middle = |at: usize, len: usize| if at + 1 == len { at } else { len / 2 };
    match Arc::make_mut(node) {
        Node::Leaf(keys) => {
            let at = keys.find(key).expect_err("the key is new");
            keys.insert(at, key);
            is_full(keys).then(|| split_leaf(keys, middle(at, keys.len())))
        }
        Node::Inner(inner) => {
            let at = inner.child_index(key);
            let child = &mut inner.children[at];
            child.keys += 1;
            let (separator, right) = insert(&mut child.node, key)?;
            inner.insert_sibling(at, separator, right);
            let len = inner.children.len();
            // At least two children, so that each has a neighbour.
            (len > MAX_CHILDREN).then(|| split_inner(inner, middle(at + 1, len).min(len - 2)))
        }
    }
}

/// Returns whether the node underflows.
fn remove(node: &mut Arc<Node>, key: &[u8]) -> bool {
    match Arc::make_mut(node) {
        Node::Leaf(keys) => {
            let at = keys.find(key).expect("the key is in the set");
            keys.remove(at);
            keys.len() < MAX_LEAF_KEYS / UNDERFLOW_DIVISOR
                && keys.bytes() < MAX_LEAF_BYTES / UNDERFLOW_DIVISOR
        }
        Node::Inner(inner) => {
            let at = inner.child_index(key);
            let child = &mut inner.children[at];
            child.keys -= 1;
            if remove(&mut child.node, key) {
                inner.rebalance(at);
            }
            inner.children.len() < MAX_CHILDREN / UNDERFLOW_DIVISOR
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;

    use super::*;
    use holdfast_base::random::Random;

    /// Checks counts, separators and limits below `node`; returns its depth.
    fn check(node: &Node, is_root: bool, from: Option<&[u8]>, to: Option<&[u8]>) -> usize {
        match node {
            Node::Leaf(keys) => {
                assert!(is_root || keys.len() > 0, "a leaf is not empty");
                assert!(keys.len() <= MAX_LEAF_KEYS);
                let all: Vec<Vec<u8>> = (0..keys.len()).map(|at| keys.get(at)).collect();
                assert!(all.is_sorted_by(|a, b| a < b));
                assert!(all.iter().all(|key| from.is_none_or(|from| from <= &key[..])));
                assert!(all.iter().all(|key| to.is_none_or(|to| &key[..] < to)));
                0
            }
            Node::Inner(Inner { separators, children }) => {
                assert!((2..=MAX_CHILDREN).contains(&children.len()));
                assert_eq!(separators.len() + 1, children.len());
                let separators: Vec<Vec<u8>> =
                    (0..separators.len()).map(|at| separators.get(at)).collect();
                let depths = children.iter().enumerate().map(|(at, child)| {
                    let from = if at == 0 { from } else { Some(&separators[at - 1][..]) };
                    let to = if at == separators.len() { to } else { Some(&separators[at][..]) };
                    assert_eq!(child.keys, key_count(&child.node));
                    check(&child.node, false, from, to)
                });
                let depths: BTreeSet<usize> = depths.collect();
                assert_eq!(depths.len(), 1, "all leaves are at the same depth");
                1 + depths.first().expect("there are children")
            }
        }
    }

    fn key_count(node: &Node) -> usize {
        match node {
            Node::Leaf(keys) => keys.len(),
            Node::Inner(inner) => inner.keys(),
        }
    }

    fn assert_same(tree: &CountedKeys, model: &BTreeSet<Bytes>, random: &mut Random) {
        check(&tree.root, true, None, None);
        assert_eq!(tree.keys, model.len());
        for _ in 0..20 {
            let (start, end) = (any_key(random), any_key(random));
            assert_eq!(tree.contains(&start), model.contains(&start));
            assert_eq!(tree.rank(&start), model.range(..start.clone()).count());
            let rank = random.below(model.len() as u64 + 2) as usize;
            assert_eq!(tree.key_at_rank(rank), model.iter().nth(rank).map(|key| key.to_vec()));
            for range in [
                KeyRange::One(start.clone()),
                KeyRange::From(start.clone()),
                KeyRange::Span { start, end },
            ] {
                let counted = model.iter().filter(|key| range.contains(key)).count();
                assert_eq!(tree.count(&range), counted, "{range:?}");
            }
        }
    }

    /// Short and long keys, with and without a common prefix.
    fn any_key(random: &mut Random) -> Bytes {
        let number = random.below(3_000);
        match random.below(4) {
            0 => format!("{number}"),
            1 => format!("a/rather/long/prefix/that/is/the/same/for/many/{number:08}"),
            2 => format!("{}{number}", "x".repeat(random.below(3) as usize * 700)),
            _ => format!("{:04}", number % 40),
        }
        .into()
    }

    #[test]
    fn a_tree_counts_like_a_plain_set_and_leaves_its_clones_unchanged() {
        let mut random = Random::new(20_251);
        let (mut tree, mut model) = (CountedKeys::default(), BTreeSet::new());
        let mut older = Vec::new();
        // The tree grows, shrinks to nothing, and grows again.
        for (rounds, inserts_of_ten) in [(9_000, 8), (14_000, 1), (3_000, 7)] {
            for round in 0..rounds {
                if random.below(10) < inserts_of_ten {
                    let key = any_key(&mut random);
                    if model.insert(key.clone()) {
                        tree.insert(&key);
                    }
                } else if let Some(key) =
                    model.range(any_key(&mut random)..).next().or(model.first()).cloned()
                {
                    model.remove(&key);
                    tree.remove(&key);
                }
                if round % 500 == 0 {
                    assert_same(&tree, &model, &mut random);
                    older.push((tree.clone(), model.clone()));
                }
            }
        }
        assert!(older.iter().any(|(_, model)| model.is_empty()));
        for (tree, model) in &older {
            assert_same(tree, model, &mut random);
        }
    }

    #[test]
    fn a_tree_built_from_sorted_keys_counts_like_one_that_grew() {
        let mut random = Random::new(7);
        for size in [0, 1, 2, 63, 64, 65, 66, 64 * 24, 64 * 24 + 1, 64 * 25, 2_700] {
            let mut model = BTreeSet::new();
            while model.len() < size {
                model.insert(any_key(&mut random));
            }
            let mut tree = CountedKeys::from_sorted(model.iter().map(|key| &key[..]));
            assert_same(&tree, &model, &mut random);
            for _ in 0..200 {
                let key = any_key(&mut random);
                if model.remove(&key) {
                    tree.remove(&key);
                } else {
                    tree.insert(&key);
                    model.insert(key);
                }
            }
            assert_same(&tree, &model, &mut random);
        }
        let numbers: Vec<String> = (0..10_000).map(|number| format!("key/{number:08}")).collect();
        let tree = CountedKeys::from_sorted(numbers.iter().map(String::as_bytes));
        check(&tree.root, true, None, None);
        assert_eq!(tree.rank(b"key/00005000"), 5_000);
    }

    #[test]
    fn ascending_and_descending_keys_make_full_nodes() {
        for descending in [false, true] {
            let mut tree = CountedKeys::default();
            for number in 0..10_000 {
                let number = if descending { 9_999 - number } else { number };
                tree.insert(format!("key/{number:08}").as_bytes());
            }
            check(&tree.root, true, None, None);
            assert_eq!(tree.rank(b"key/00005000"), 5_000);
            for number in 0..10_000 {
                tree.remove(format!("key/{number:08}").as_bytes());
            }
            assert_eq!(tree.keys, 0);
            assert!(matches!(&*tree.root, Node::Leaf(keys) if keys.len() == 0));
        }
    }

    #[test]
    fn large_keys_do_not_share_one_leaf() {
        let mut tree = CountedKeys::default();
        for number in 0..100 {
            tree.insert(format!("{}{number:03}", "k".repeat(MAX_LEAF_BYTES)).as_bytes());
        }
        check(&tree.root, true, None, None);
        let Node::Inner(inner) = &*tree.root else { panic!("a hundred leaves have a parent") };
        assert!(tree.keys == 100 && inner.children.len() > 1);
        let mut node = &inner.children[0].node;
        while let Node::Inner(inner) = &**node {
            node = &inner.children[0].node;
        }
        assert_eq!(key_count(node), 1);
    }
}
