//! Compares the memory engine with the suite's reference model, over tens of thousands of random operations on a paused
//! clock. The model must also detect broken engines.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use tenure::Background;
use tenure::engine::Engine;
use tenure::engine::memory::{Census, Memory};
use tenure_lab::broken::Broken;
use tenure_testkit::suite::model::{Played, play};

const SEEDS: u64 = 100;
const STEPS: u32 = 200;

fn run_model(seed: u64, broken: Option<Broken>) -> Played {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let background = Background::on_this_runtime(seed);
        let store = Memory::new(&background);
        let plot = broken.map(Broken::plot);
        let clients = [(); 3].map(|()| {
            let client: Arc<dyn Engine> = Arc::new(store.client(&background));
            plot.as_ref().map_or(client.clone(), |plot| plot.wrap(client))
        });
        let played = play(&clients, seed, STEPS).await;
        assert_eq!(store.census(), Census::default(), "something was left behind");
        played
    })
}

#[test]
fn tens_of_thousands_of_operations_follow_the_model() {
    let mut all = Played::default();
    for seed in 0..SEEDS {
        let played = run_model(seed, None);
        all.steps += played.steps;
        all.entered += played.entered;
        all.handed += played.handed;
        all.died += played.died;
        all.converted += played.converted;
    }
    println!("{all:?}");
    assert!(all.steps >= 20_000 && all.entered > 2_000 && all.handed > 2_000, "{all:?}");
    assert!(all.died > 400 && all.converted > 200, "{all:?}");
}

#[test]
fn a_store_that_differs_from_the_model_is_noticed() {
    let broken = [
        Broken::CounterRestarts,
        Broken::HeadIsSkipped,
        Broken::EveryoneWoken,
        Broken::ReadersPassWriter,
        Broken::PermitsWithoutWeight,
        Broken::OneReaderFreesAll,
        Broken::DowngradeWithGap,
        Broken::PermitsWithoutTerm,
        Broken::PermitWakesEveryone,
    ];
    for broken in broken {
        let noticed =
            (0..20).any(|seed| catch_unwind(AssertUnwindSafe(|| run_model(seed, Some(broken)))).is_err());
        assert!(noticed, "{} looks like the model", broken.name());
    }
}

/// Replays the run that `TENURE_MODEL_SEED` names.
#[test]
fn replay() {
    let seed = std::env::var("TENURE_MODEL_SEED").map_or(0, |seed| seed.parse().expect("a number"));
    println!("{:?}", run_model(seed, None));
}
