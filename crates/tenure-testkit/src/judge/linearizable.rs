//! The protected register is linearizable: each operation took effect at one moment between its request and its reply, and the
//! replies fit together.
//!
//! Checked by a search after Wing and Gong, and Lowe. It tries orders, and takes long where many operations overlap; so the
//! history is cut wherever an operation ran alone and its reply reveals the whole state.

use std::collections::{HashMap, HashSet};

use tenure::Key;

use super::{Expectations, History, LeaseId, Violation, What};

/// What a register remembers.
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
struct Question {
    token: u64,
    step: Step,
    /// The indices of the events of request and reply.
    asked: usize,
    answered: usize,
}

impl Question {
    /// The register's state after the operation, if it ran alone and was not refused.
    fn tells(&self) -> Option<State> {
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
    /// Whether a register that refuses older tokens would answer so, and what it remembers then.
    fn apply(question: &Question, before: &State) -> (bool, State) {
        let token = question.token;
        let is_let_in = token >= before.mark;
        match question.step {
            Step::Enter(answer) => {
                let expected = is_let_in.then_some(before.value);
                let after = if is_let_in { State { mark: token, ..*before } } else { *before };
                (answer.is_none_or(|answer| answer == expected), after)
            }
            Step::Write(value, answer) => {
                let after = if is_let_in { State { mark: token, value } } else { *before };
                (answer.is_none_or(|answer| answer == is_let_in), after)
            }
        }
    }
}

/// Looks for replies that no order of the operations explains.
///
/// # Errors
/// The first violation.
pub fn check(history: &History, _: &Expectations) -> Result<(), Violation> {
    let violations = questions(history).into_iter().filter_map(|(key, questions)| {
        let at = first_unexplained(&questions)?;
        Some(Violation::new(
            at,
            format!("no order of what was asked of {key:?} explains all answers up to here"),
        ))
    });
    violations.min_by_key(|violation| violation.at).map_or(Ok(()), Err)
}

/// The operations on each register, in the order of their requests.
fn questions(history: &History) -> HashMap<&Key, Vec<Question>> {
    let mut all: HashMap<&Key, Vec<Question>> = HashMap::new();
    // A lease has one operation in flight at a time.
    let mut open: HashMap<LeaseId, usize> = HashMap::new();
    for (at, event) in history.events().iter().enumerate() {
        let Some(key) = &event.key else { continue };
        let (lease, token, step) = match event.what {
            What::Enters { lease, token } => (lease, token, Step::Enter(None)),
            What::Writes { lease, token, value } => (lease, token, Step::Write(value, None)),
            What::Entered { lease, .. } | What::Written { lease, .. } => {
                let asked = open.remove(&lease).and_then(|index| all.get_mut(key)?.get_mut(index));
                let Some(question) = asked else { continue };
                question.answered = at;
                match (&mut question.step, &event.what) {
                    (Step::Enter(answer), What::Entered { value, .. }) => *answer = Some(*value),
                    (Step::Write(_, answer), What::Written { accepted, .. }) => *answer = Some(*accepted),
                    _ => {}
                }
                continue;
            }
            _ => continue,
        };
        let questions = all.entry(key).or_default();
        open.insert(lease, questions.len());
        questions.push(Question { token, step, asked: at, answered: usize::MAX });
    }
    all.values_mut().for_each(|questions| end_unanswered(questions));
    all
}

/// An operation whose caller died may or may not have taken effect. It cannot take effect once the register knows a larger token,
/// so it ends when an operation with such a token is answered.
fn end_unanswered(questions: &mut [Question]) {
    for index in 0..questions.len() {
        let Question { token, asked, .. } = questions[index];
        if !questions[index].is_answered() {
            let knows =
                |later: &&Question| later.tells().is_some() && later.token > token && later.answered > asked;
            questions[index].answered =
                questions.iter().filter(knows).map(|later| later.answered).min().unwrap_or(usize::MAX);
        }
    }
}

/// The last event of the first part that cannot be explained.
fn first_unexplained(questions: &[Question]) -> Option<usize> {
    let (mut state, mut from, mut last_answer) = (State::default(), 0, None);
    for (index, question) in questions.iter().enumerate() {
        let was_alone_before = last_answer.is_none_or(|last| last < question.asked);
        let is_alone_after = questions.get(index + 1).is_none_or(|next| question.answered < next.asked);
        last_answer = last_answer.max(Some(question.answered));
        let known = question.tells().filter(|_| was_alone_before && is_alone_after);
        if known.is_some() || index + 1 == questions.len() {
            let part = &questions[from..=index];
            if !is_explained(state, part) {
                return part.iter().filter(|it| it.is_answered()).map(|it| it.answered).max();
            }
            (state, from) = (known.unwrap_or_default(), index + 1);
        }
    }
    None
}

fn is_explained(state: State, part: &[Question]) -> bool {
    // Where the search stands: how many were asked, which of those have not taken effect, and the register.
    let mut open = vec![(0, Vec::<usize>::new(), state)];
    let mut seen = HashSet::new();
    while let Some((mut asked, mut pending, state)) = open.pop() {
        // An operation can take effect next unless another one was answered before it was sent.
        while asked < part.len() && pending.iter().all(|other| part[asked].asked < part[*other].answered) {
            pending.push(asked);
            asked += 1;
        }
        if pending.is_empty() {
            return true;
        }
        for next in pending.iter().rev() {
            let (fits, after) = State::apply(&part[*next], &state);
            let step = (asked, pending.iter().copied().filter(|other| other != next).collect(), after);
            if fits && seen.insert(step.clone()) {
                open.push(step);
            }
        }
    }
    false
}
