//! The cases that hold two messages: the scene, the two messages, and when and in which order they are delivered.

use std::fmt;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tenure::Guarantees;
use tenure::engine::Wakes;

use super::scene::Scene;

/// The lock for which the clients compete. Each admits one holder, but the stores keep them differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Variant {
    Mutex,
    /// The only permit of a semaphore.
    Permit,
}

/// What is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hold {
    Request,
    Reply,
    /// A notification or a watch event.
    Push,
    /// A reply, and every later request for the key with its reply. The client cannot renew on another connection, so
    /// the first reply can outlive the lock that it reports, and is then followed by replies that contradict it.
    Freeze,
}

/// The kinds of the first and the second message. A small sample takes only the first few rows.
const KINDS: [[Hold; 2]; 11] = [
    [Hold::Push, Hold::Request],
    [Hold::Reply, Hold::Request],
    [Hold::Push, Hold::Freeze],
    [Hold::Request, Hold::Reply],
    [Hold::Push, Hold::Reply],
    [Hold::Reply, Hold::Push],
    [Hold::Request, Hold::Push],
    [Hold::Reply, Hold::Reply],
    [Hold::Request, Hold::Request],
    [Hold::Request, Hold::Freeze],
    [Hold::Reply, Hold::Freeze],
];
/// How many messages of a kind can be the first that is held, and how many after it can be the second. A scene has one
/// push.
const CHOICES: [usize; 2] = [5, 3];

/// A message that is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) hold: Hold,
    /// How many messages of its kind pass before it. For the second target, they count from the first one.
    pub(super) message: usize,
}

/// How long both messages stay held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delay {
    /// Long enough for a further refresh or renewal.
    Short,
    /// Long enough for a lock or a queue entry to expire.
    Long,
}

/// The order in which the two messages are delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    InOrder,
    Reversed,
}

/// One run of a scene.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Case {
    pub(super) scene: Scene,
    pub(super) variant: Variant,
    pub(super) first: Target,
    pub(super) second: Target,
    pub(super) delay: Delay,
    pub(super) order: Order,
}

impl Case {
    /// All cases, in an order that depends only on the seed. The pairs of kinds take turns, because pushes are too rare
    /// for a uniform sample.
    pub(super) fn shuffled(guarantees: &Guarantees, seed: u64) -> Vec<Case> {
        let mut random = StdRng::seed_from_u64(seed);
        let mut ranked = Vec::new();
        for kinds in KINDS.into_iter().filter(|kinds| has_pushes(guarantees) || !kinds.contains(&Hold::Push))
        {
            let mut cases = Case::of_kinds(kinds, guarantees);
            cases.shuffle(&mut random);
            ranked.extend(cases.into_iter().enumerate());
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, case)| case).collect()
    }

    fn of_kinds(kinds: [Hold; 2], guarantees: &Guarantees) -> Vec<Case> {
        let targets = |position: usize| {
            let hold = kinds[position];
            let choices = if hold == Hold::Push { 1 } else { CHOICES[position] };
            (0..choices).map(move |message| Target { hold, message })
        };
        let variants: &[Variant] =
            if guarantees.permits { &[Variant::Mutex, Variant::Permit] } else { &[Variant::Mutex] };
        let scenes = Scene::ALL.into_iter().filter(|scene| scene.has_push() || !kinds.contains(&Hold::Push));
        let mut cases = Vec::new();
        for (scene, &variant) in product(scenes, variants) {
            for (first, second) in product(targets(0), targets(1)) {
                for (delay, order) in product([Delay::Short, Delay::Long], [Order::InOrder, Order::Reversed])
                {
                    cases.push(Case { scene, variant, first, second, delay, order });
                }
            }
        }
        cases
    }

    pub(super) fn holds(&self, hold: Hold) -> bool {
        self.first.hold == hold || self.second.hold == hold
    }
}

pub(super) fn has_pushes(guarantees: &Guarantees) -> bool {
    matches!(guarantees.wakes, Wakes::Push | Wakes::Watch)
}

fn product<A: Copy, B>(
    left: impl IntoIterator<Item = A>,
    right: impl IntoIterator<Item = B> + Clone,
) -> impl Iterator<Item = (A, B)> {
    left.into_iter().flat_map(move |left| right.clone().into_iter().map(move |right| (left, right)))
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}{}", self.hold, self.message)
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Case { scene, variant, first, second, delay, order } = self;
        write!(f, "{scene:?}/{variant:?}/{first}/{second}/{delay:?}/{order:?}")
    }
}
