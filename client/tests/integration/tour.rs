//! The example program against the scripted cluster.

#[path = "../../examples/tour.rs"]
#[allow(dead_code, reason = "its `main` is for people")]
mod example;

use crate::fake::Fake;

#[tokio::test]
async fn tour_example_runs() {
    let fake = Fake::start(3);
    example::tour(fake.endpoints()).await.unwrap();
    assert!(fake.applied() > 10);
}
