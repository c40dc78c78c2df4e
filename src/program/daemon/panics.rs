//! Shows a panic of any task in the status. Tasks that only listen or probe have no owner that waits for them.

use std::{panic, sync::LazyLock};

use tokio::sync::watch;
use weft_controller::{Faults, PeerReachability};

/// The place of the first panic of this process.
static FIRST: LazyLock<watch::Sender<Option<String>>> = LazyLock::new(watch::Sender::default);

/// Adds to the panic hook, so only a process that runs one daemon calls it.
pub fn record_panics() {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        print(panic);
        let place = panic
            .location()
            .map_or("an unknown place".to_owned(), ToString::to_string);
        FIRST.send_modify(|first| {
            first.get_or_insert(place);
        });
    }));
}

pub(super) async fn report(reachability: PeerReachability) {
    let mut first = FIRST.subscribe();
    let place = first
        .wait_for(Option::is_some)
        .await
        .ok()
        .and_then(|place| place.clone());
    let problem = place.map(|place| {
        format!("a task has panicked at {place}, so this node may miss changes: restart the daemon, and report this with its log")
    });
    let faults = Faults {
        problems: Vec::from_iter(problem),
        ..Faults::default()
    };
    reachability.report_faults("panic", faults);
}
