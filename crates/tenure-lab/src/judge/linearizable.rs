//! The protected register is linearizable: each operation appears to take effect atomically between its request and its
//! reply.
//!
//! The checker is the project's own, and uses the search of Wing and Gong as refined by Lowe. The search tries possible
//! orders, which is slow if many operations overlap. The history is therefore split wherever an operation ran alone and
//! its reply reveals the whole state.

use std::collections::{HashMap, HashSet};

use tenure::Key;

use super::{Expectations, History, LeaseId, Violation, What};

/// The state of a register: its high-water mark and its value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    mark: u64,
    value: u64,
}

/// A request and its reply; `None` if the caller died before the reply came.
#[derive(Clone, Copy, Debug)]
enum Step {
    Enter(Option<Option<u64>>),
    Write(u64, Option<bool>),
}

#[derive(Clone, Copy, Debug)]
struct Operation {
    token: u64,
    step: Step,
    /// The indices of the events of request and reply.
    sent: usize,
    replied: usize,
}

impl Operation {
    /// Returns the register's state after the operation, assuming that it ran alone. Only an accepted
    /// operation reveals it.
    fn state_after(&self) -> Option<State> {
        let value = match self.step {
            Step::Enter(Some(Some(value))) | Step::Write(value, Some(true)) => value,
            _ => return None,
        };
        Some(State { mark: self.token, value })
    }

    fn is_answered(&self) -> bool {
        !matches!(self.step, Step::Enter(None) | Step::Write(_, None))
    }
}

impl State {
    /// Returns whether a register that rejects stale tokens would give the operation's reply, and its state
    /// afterwards.
    fn apply(operation: &Operation, before: &State) -> (bool, State) {
        let token = operation.token;
        let is_accepted = token >= before.mark;
        match operation.step {
            Step::Enter(reply) => {
                let expected = is_accepted.then_some(before.value);
                let after = if is_accepted { State { mark: token, ..*before } } else { *before };
                (reply.is_none_or(|reply| reply == expected), after)
            }
            Step::Write(value, reply) => {
                let after = if is_accepted { State { mark: token, value } } else { *before };
                (reply.is_none_or(|reply| reply == is_accepted), after)
            }
        }
    }
}

/// Looks for replies that no order of the operations explains.
///
/// # Errors
/// The first violation.
pub fn check(history: &History, _: &Expectations) -> Result<(), Violation> {
    let violations = operations(history).into_iter().filter_map(|(key, operations)| {
        let at = first_violation(&operations)?;
        Some(Violation::new(at, format!("no order of the operations on {key:?} explains all replies so far")))
    });
    violations.min_by_key(|violation| violation.at).map_or(Ok(()), Err)
}

/// Returns the operations on each register, in the order of their requests.
fn operations(history: &History) -> HashMap<&Key, Vec<Operation>> {
    let mut all: HashMap<&Key, Vec<Operation>> = HashMap::new();
    // A lease has one operation in flight at a time.
    let mut open: HashMap<LeaseId, usize> = HashMap::new();
    for (at, event) in history.events().iter().enumerate() {
        let Some(key) = &event.key else { continue };
        let (lease, token, step) = match event.what {
            What::Enters { lease, token } => (lease, token, Step::Enter(None)),
            What::Writes { lease, token, value } => (lease, token, Step::Write(value, None)),
            What::Entered { lease, .. } | What::Written { lease, .. } => {
                let sent = open.remove(&lease).and_then(|index| all.get_mut(key)?.get_mut(index));
                let Some(operation) = sent else { continue };
                operation.replied = at;
                match (&mut operation.step, &event.what) {
                    (Step::Enter(reply), What::Entered { value, .. }) => *reply = Some(*value),
                    (Step::Write(_, reply), What::Written { accepted, .. }) => *reply = Some(*accepted),
                    _ => {}
                }
                continue;
            }
            _ => continue,
        };
        let operations = all.entry(key).or_default();
        open.insert(lease, operations.len());
        operations.push(Operation { token, step, sent: at, replied: usize::MAX });
    }
    all.values_mut().for_each(|operations| end_unanswered(operations));
    all
}

/// An operation whose caller died may or may not have taken effect. It cannot take effect once the register knows a
/// larger token, so it ends when an operation with such a token is answered.
fn end_unanswered(operations: &mut [Operation]) {
    for index in 0..operations.len() {
        let Operation { token, sent, .. } = operations[index];
        if !operations[index].is_answered() {
            let supersedes = |later: &&Operation| {
                later.state_after().is_some() && later.token > token && later.replied > sent
            };
            operations[index].replied =
                operations.iter().filter(supersedes).map(|later| later.replied).min().unwrap_or(usize::MAX);
        }
    }
}

/// Returns the index of the last reply in the first part of the history that is not linearizable.
fn first_violation(operations: &[Operation]) -> Option<usize> {
    let mut state = State::default();
    let mut from = 0;
    let mut last_reply = None;
    for (index, operation) in operations.iter().enumerate() {
        let was_alone_before = last_reply.is_none_or(|last| last < operation.sent);
        let is_alone_after = operations.get(index + 1).is_none_or(|next| operation.replied < next.sent);
        last_reply = last_reply.max(Some(operation.replied));
        let known = operation.state_after().filter(|_| was_alone_before && is_alone_after);
        if known.is_some() || index + 1 == operations.len() {
            let part = &operations[from..=index];
            if !is_linearizable(state, part) {
                return part.iter().filter(|it| it.is_answered()).map(|it| it.replied).max();
            }
            state = known.unwrap_or_default();
            from = index + 1;
        }
    }
    None
}

fn is_linearizable(state: State, part: &[Operation]) -> bool {
    // A search node has the number of operations sent, those that have not taken effect yet, and the
    // register's state.
    let mut open = vec![(0, Vec::<usize>::new(), state)];
    let mut seen = HashSet::new();
    while let Some((mut sent, mut pending, state)) = open.pop() {
        // An operation can take effect next unless another one was answered before it was sent.
        while sent < part.len() && pending.iter().all(|other| part[sent].sent < part[*other].replied) {
            pending.push(sent);
            sent += 1;
        }
        if pending.is_empty() {
            return true;
        }
        for next in pending.iter().rev() {
            let (fits, after) = State::apply(&part[*next], &state);
            let step = (sent, pending.iter().copied().filter(|other| other != next).collect(), after);
            if fits && seen.insert(step.clone()) {
                open.push(step);
            }
        }
    }
    false
}
