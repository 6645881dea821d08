//! How long the console takes to draw many branches.

use harness::{Browser, Cluster, eventually};
use serde_json::json;

use crate::table::{Bench, Goal};

/// Promises the milliseconds from the start of the page's load until a frame with rows is painted.
const PAINTED: &str = "return new Promise((done) => {
    const frame = () => document.querySelector('.lane')
        ? setTimeout(() => done(performance.now()))
        : requestAnimationFrame(frame);
    requestAnimationFrame(frame);
})";

const HEIGHT_OF_LAST_GAP: &str = "return document.querySelector('.gap:last-child').offsetHeight";

/// From entering the address until the tree is on the screen.
pub fn tree(bench: &Bench) {
    let cluster = Cluster::start(&[]);
    let count = bench.size.samples / 2;
    let api = cluster.api("/v1", &["bench", "--cluster"]);
    for number in 1..count {
        let from = if number < 10 { "main".into() } else { format!("b{}", number / 10) };
        api.call("POST /branches?wait=true", json!({ "name": format!("b{number}"), "from": from }));
    }

    let browser = Browser::start();
    let url = cluster.varve(&["console", "--print"]);
    bench.state(format!("the console draws {count} branches"), "ms", Goal::AtMost(1000.0), |_| {
        browser.open("about:blank");
        let millis = bench.measure(|| {
            browser.open(&url);
            browser.run(PAINTED)
        });
        // The last of the rows is drawn when it comes into view.
        browser.run("scrollTo(0, document.body.scrollHeight)");
        eventually("all rows are there", || browser.run(HEIGHT_OF_LAST_GAP) == 0);
        assert!(browser.text().replace(',', "").contains(&format!("{count} branches")));
        millis.as_f64().expect("a time")
    });
}
