//! SVG charts of benchmark results: a range plot with one mark per driver, and a line plot for parameter sweeps.
//!
//! All numeric axes are logarithmic, so equal ratios have equal distances.

use super::stats::Spread;
use std::fmt::Write as _;

const WIDTH: f64 = 860.0;
const MARGIN: f64 = 70.0;
const COLOURS: [&str; 7] = ["#1764ab", "#2a9d8f", "#7b5ea7", "#d1495b", "#e08e0b", "#6c757d", "#3b3b3b"];

/// One driver's results along a swept parameter.
pub struct Series {
    pub name: String,
    pub points: Vec<(f64, Spread)>,
}

/// A logarithmic scale from values to coordinates.
struct Scale {
    low: f64,
    high: f64,
    from: f64,
    to: f64,
}

impl Scale {
    fn over(values: impl Iterator<Item = f64> + Clone, from: f64, to: f64) -> Self {
        let low = values.clone().fold(f64::INFINITY, f64::min).max(1e-3);
        let high = values.fold(0.0, f64::max).max(low * 1.01);
        Scale { low: low / 1.15, high: high * 1.15, from, to }
    }

    fn at(&self, value: f64) -> f64 {
        let share = (value.max(1e-3) / self.low).ln() / (self.high / self.low).ln();
        self.from + share * (self.to - self.from)
    }

    /// Ticks at 1, 2 and 5 of every decade, or only at powers of ten for a wide range.
    fn ticks(&self) -> Vec<f64> {
        let steps: &[f64] = if self.high / self.low > 300.0 { &[1.0] } else { &[1.0, 2.0, 5.0] };
        let decades = (self.low.log10().floor() as i32)..=(self.high.log10().ceil() as i32);
        let all = decades.flat_map(|power| steps.iter().map(move |step| step * 10_f64.powi(power)));
        all.filter(|tick| (self.low..=self.high).contains(tick)).collect()
    }
}

fn text(svg: &mut String, (x, y): (f64, f64), anchor: &str, label: &str) {
    let label = label.replace('&', "&amp;").replace('<', "&lt;");
    let _ = writeln!(svg, "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{label}</text>");
}

fn line(svg: &mut String, (x, y): (f64, f64), (to_x, to_y): (f64, f64), style: &str) {
    let _ = writeln!(svg, "<path d=\"M{x:.1} {y:.1}L{to_x:.1} {to_y:.1}\" {style}/>");
}

fn mark(svg: &mut String, (x, y): (f64, f64), colour: &str) {
    let _ = writeln!(svg, "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"4\" fill=\"{colour}\"/>");
}

fn begin(title: &str, height: f64) -> String {
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" \
         font-size=\"12\">\n<rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n"
    );
    text(&mut svg, (MARGIN / 4.0, 20.0), "start", title);
    svg
}

const GRID: &str = "stroke=\"#ddd\"";

/// A range plot with one row per cell and driver. A cell's name labels its first row.
pub fn rows(title: &str, rows: &[(String, String, Spread)]) -> String {
    let (left, height) = (300.0, 50.0 + 18.0 * rows.len() as f64);
    let mut svg = begin(title, height + 20.0);
    let scale = Scale::over(rows.iter().flat_map(|(_, _, spread)| [spread.low, spread.high]), left, WIDTH - 30.0);
    for tick in scale.ticks() {
        line(&mut svg, (scale.at(tick), 34.0), (scale.at(tick), height), GRID);
        text(&mut svg, (scale.at(tick), height + 14.0), "middle", &axis_label(tick));
    }
    let mut drivers: Vec<&String> = Vec::new();
    for (number, (cell, driver, spread)) in rows.iter().enumerate() {
        let y = 46.0 + 18.0 * number as f64;
        if number == 0 || rows[number - 1].0 != *cell {
            text(&mut svg, (MARGIN / 4.0, y + 4.0), "start", cell);
        }
        text(&mut svg, (left - 8.0, y + 4.0), "end", driver);
        let colour = COLOURS[index_of(&mut drivers, driver) % COLOURS.len()];
        let range = format!("stroke=\"{colour}\" stroke-width=\"2\"");
        line(&mut svg, (scale.at(spread.low), y), (scale.at(spread.high), y), &range);
        mark(&mut svg, (scale.at(spread.median), y), colour);
    }
    svg + "</svg>\n"
}

/// A line plot with one line per driver.
pub fn lines(title: &str, parameter: &str, series: &[Series]) -> String {
    let (top, bottom) = (40.0, 330.0);
    let mut svg = begin(title, 390.0);
    let points = || series.iter().flat_map(|series| &series.points);
    let across = Scale::over(points().map(|(x, _)| *x), MARGIN, WIDTH - 160.0);
    let up = Scale::over(points().flat_map(|(_, spread)| [spread.low, spread.high]), bottom, top);
    for tick in up.ticks() {
        line(&mut svg, (MARGIN, up.at(tick)), (WIDTH - 160.0, up.at(tick)), GRID);
        text(&mut svg, (MARGIN - 6.0, up.at(tick) + 4.0), "end", &axis_label(tick));
    }
    for (x, _) in series.iter().max_by_key(|series| series.points.len()).iter().flat_map(|series| &series.points) {
        text(&mut svg, (across.at(*x), bottom + 18.0), "middle", &axis_label(*x));
    }
    text(&mut svg, (f64::midpoint(MARGIN, WIDTH - 160.0), bottom + 40.0), "middle", parameter);
    for (number, Series { name, points }) in series.iter().enumerate() {
        let colour = COLOURS[number % COLOURS.len()];
        let style = format!("stroke=\"{colour}\" stroke-width=\"2\"");
        for (x, spread) in points {
            line(&mut svg, (across.at(*x), up.at(spread.low)), (across.at(*x), up.at(spread.high)), &style);
            mark(&mut svg, (across.at(*x), up.at(spread.median)), colour);
        }
        for pair in points.windows(2) {
            let [from, to] = [&pair[0], &pair[1]].map(|(x, spread)| (across.at(*x), up.at(spread.median)));
            line(&mut svg, from, to, &style);
        }
        let y = top + 12.0 + 18.0 * number as f64;
        mark(&mut svg, (WIDTH - 140.0, y - 4.0), colour);
        text(&mut svg, (WIDTH - 130.0, y), "start", name);
    }
    svg + "</svg>\n"
}

fn index_of<'a>(known: &mut Vec<&'a String>, name: &'a String) -> usize {
    known.iter().position(|known| *known == name).unwrap_or_else(|| {
        known.push(name);
        known.len() - 1
    })
}

/// Formats a number as an axis label.
fn axis_label(value: f64) -> String {
    match value {
        1e6.. => format!("{} M", (value / 1e4).round() / 1e2),
        1e4..1e6 => format!("{} k", (value / 1e1).round() / 1e2),
        _ => format!("{}", (value * 1e3).round() / 1e3),
    }
}
