//! Writes figures that are computed on request in Prometheus's text format. A metric is a counter
//! if its name ends in `_total`, and otherwise a gauge.

use std::fmt::Display;

/// A metric without labels.
pub fn single(name: &str, help: &str, value: impl Display) -> String {
    family(name, help, [], [([""; 0], value)])
}

/// A metric with one line for each of `series`: the values of its `labels`, and its figure.
pub fn family<const N: usize>(
    name: &str,
    help: &str,
    labels: [&str; N],
    series: impl IntoIterator<Item = ([impl AsRef<str>; N], impl Display)>,
) -> String {
    let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
    let mut text = format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
    for (values, figure) in series {
        let pairs = labels.iter().zip(values).map(|(label, value)| {
            let value =
                value.as_ref().replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
            format!("{label}=\"{value}\"")
        });
        text += &match &*Vec::from_iter(pairs).join(",") {
            "" => format!("{name} {figure}\n"),
            pairs => format!("{name}{{{pairs}}} {figure}\n"),
        };
    }
    text
}
