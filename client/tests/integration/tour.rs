//! Runs the example program against the fake cluster.

#[path = "../../examples/tour.rs"]
#[allow(dead_code, reason = "the test does not call `main`")]
mod example;

use crate::fake::Fake;

#[tokio::test]
async fn tour_example_runs() {
    let fake = Fake::start(3);
    example::tour(fake.endpoints()).await.unwrap();
    assert!(fake.applied() > 10);
}
