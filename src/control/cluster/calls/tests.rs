//! Asks simulated nodes, with a paused clock.

use tokio::time::sleep;
use weft_transport::streams::{CallRejection, StreamError};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn result_distinguishes_answered_down_too_old_timed_out_and_failed() {
    let started = Instant::now();
    let nodes = (1..=5).map(|number| (NodeId(number), (number != 2).then_some(number)));
    let node = |number: u64| async move {
        match number {
            1 => Ok("answer"),
            3 => Err(unknown_request().into()),
            4 => std::future::pending().await,
            5 => Err(rejection("the node has stopped").into()),
            _ => panic!("a node that is down was asked"),
        }
    };

    let ask = |number| answer_by(started + SECOND, node(number));
    let answers = ask_all(nodes, RequestLoad::Change, ask).await;

    assert!(matches!(answers[&NodeId(1)], Ok("answer")));
    assert!(matches!(answers[&NodeId(2)], Err(AskError::Down)));
    assert!(matches!(answers[&NodeId(3)], Err(AskError::TooOld(_))));
    assert!(matches!(answers[&NodeId(4)], Err(AskError::TimedOut(_))));
    assert!(matches!(answers[&NodeId(5)], Err(AskError::Call(_))));
    assert_eq!(started.elapsed(), SECOND);
    assert_eq!(answered(answers), BTreeMap::from([(NodeId(1), "answer")]));
}

#[tokio::test(start_paused = true)]
async fn nodes_beyond_the_limit_are_asked_afterwards() {
    let load = RequestLoad::CallsLeader;
    let started = Instant::now();

    let answers = ask_all(live(load.calls_max() + 1), load, |_| answer_after(SECOND)).await;

    assert_eq!(answered(answers).len(), load.calls_max() + 1);
    assert_eq!(started.elapsed(), 2 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn slow_node_does_not_delay_the_others() {
    let load = RequestLoad::CallsLeader;
    let started = Instant::now();
    let ask = |number| answer_after(if number == 0 { 10 * SECOND } else { SECOND });

    let answers = ask_all(live(4 * load.calls_max()), load, ask).await;

    assert!(answers.values().all(Result::is_ok));
    assert_eq!(started.elapsed(), 10 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn shared_deadline_includes_the_time_in_the_queue() {
    let load = RequestLoad::Report;
    let started = Instant::now();
    let ask = |_| answer_by(started + 3 * SECOND, answer_after(2 * SECOND));

    let answers = ask_all(live(3 * load.calls_max()), load, ask).await;

    assert_eq!(answers.len(), 3 * load.calls_max());
    assert_eq!(answered(answers).len(), load.calls_max());
    assert_eq!(started.elapsed(), 3 * SECOND);
}

#[test]
fn late_call_is_timed_out_and_keeps_its_message() {
    let addr = "192.0.2.1:7946".parse().unwrap();
    let deadline = SECOND;

    for late in [
        StreamError::NotSent { addr, deadline },
        StreamError::Late { addr, deadline },
        StreamError::Overdue { addr },
    ] {
        let message = late.to_string();
        assert!(matches!(AskError::from(late), AskError::TimedOut(reason) if reason == message));
    }
}

#[test]
fn results_are_sorted_by_name() {
    let name = |text| Name::new(text).unwrap();
    let names = [(NodeId(1), name("b")), (NodeId(2), name("a"))];
    let answers = [(NodeId(1), Ok(())), (NodeId(2), Err(AskError::Down))];

    let named = with_names(names.into(), answers.into());

    let named = named.iter();
    let named = named.map(|(name, answer)| (name.as_str(), answer.is_ok()));
    assert_eq!(named.collect::<Vec<_>>(), [("a", false), ("b", true)]);
}

fn live(count: usize) -> impl Iterator<Item = (NodeId, Option<usize>)> {
    (0..count).map(|number| (NodeId(number as u64), Some(number)))
}

async fn answer_after(delay: Duration) -> Result<(), AskError> {
    sleep(delay).await;
    Ok(())
}

/// Returns the rejection of a request that a later release has added.
fn unknown_request() -> StreamError {
    let error = codec::decode::<MemberRequest>(&[200]).err().unwrap();
    rejection(&error.to_string())
}

fn rejection(why: &str) -> StreamError {
    StreamError::Refused(CallRejection(why.to_owned()))
}
