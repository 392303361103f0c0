//! SVG charts for the reports of `kvload` and `jepsen`, and HTML escaping.
//!
//! A crate of its own, because `kvload` must not link `jepsen`, which turns on tokio's test clock.
//!
//! **Invariant.** A chart is self-contained, and all text in it is escaped.

use plotters::{
    coord::{Shift, combinators::WithKeyPoints},
    prelude::*,
    style::text_anchor::{HPos, Pos, VPos},
};
use std::fmt::Write as _;

const WIDTH: u32 = 1_000;
const FONT: (&str, u32) = ("sans-serif", 15);
const GRID: RGBColor = RGBColor(0xdd, 0xdd, 0xdd);
const COLOURS: [u32; 7] = [0x1764ab, 0x2a9d8f, 0x7b5ea7, 0xd1495b, 0xe08e0b, 0x6c757d, 0x3b3b3b];

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type Drawn = Result<(), DrawingAreaErrorKind<std::io::Error>>;

/// The minimum, median and maximum of repeated measurements.
pub type Spread = [f64; 3];

/// One line of a [`sweep`].
pub struct Sweep {
    pub name: String,
    pub points: Vec<(f64, Spread)>,
}

/// One line of a [`timeline`].
pub struct Series {
    pub name: &'static str,
    /// `0xRRGGBB`.
    pub colour: u32,
    /// One value per second; `None` is a gap.
    pub values: Vec<Option<f64>>,
}

/// A shaded interval of a [`timeline`].
pub struct Shade {
    pub from_s: f64,
    pub until_s: f64,
    pub tooltip: String,
}

/// Escapes text for HTML and SVG.
#[must_use]
pub fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// A logarithmic range plot of `(group, name, spread)` rows. A group labels its first row; equal names share a colour.
#[must_use]
pub fn ranges(title: &str, rows: &[(String, String, Spread)]) -> String {
    render(title, 64 + 18 * rows.len() as u32, |area| {
        let across = log_axis(rows.iter().flat_map(|row| row.2), None);
        let mut chart = ChartBuilder::on(area)
            .margin_left(340)
            .margin_right(30)
            .x_label_area_size(24)
            .build_cartesian_2d(across, 0.5 - rows.len() as f64..0.5)?;
        let mut mesh = chart.configure_mesh();
        mesh.disable_y_mesh().bold_line_style(GRID).label_style(FONT).x_label_formatter(&label).draw()?;
        let mut names = Vec::new();
        let base_y = area.get_base_pixel().1;
        for (number, (group, name, spread)) in rows.iter().enumerate() {
            if !names.contains(&name) {
                names.push(name);
            }
            let colour = nth_colour(names.iter().take_while(|known| **known != name).count());
            let [low, median, high] = spread.map(|value| (on_log_axis(value), -(number as f64)));
            chart.draw_series(LineSeries::new([low, high], colour.stroke_width(2)))?;
            chart.draw_series([Circle::new(median, 4, colour.filled())])?;
            let y = chart.backend_coord(&median).1 - base_y;
            if number == 0 || rows[number - 1].0 != *group {
                area.draw_text(group, &text_style(HPos::Left), (16, y))?;
            }
            area.draw_text(name, &text_style(HPos::Right), (332, y))?;
        }
        Ok(())
    })
}

/// A line plot of results along a parameter, logarithmic on both axes.
#[must_use]
pub fn sweep(title: &str, parameter: &str, lines: &[Sweep]) -> String {
    render(title, 400, |area| {
        let longest = lines.iter().max_by_key(|line| line.points.len());
        let ticks = longest.map(|line| line.points.iter().map(|point| on_log_axis(point.0)).collect());
        let points = || lines.iter().flat_map(|line| &line.points);
        let across = log_axis(points().map(|point| point.0), ticks);
        let mut chart =
            builder(area, 44).build_cartesian_2d(across, log_axis(points().flat_map(|point| point.1), None))?;
        let mut mesh = chart.configure_mesh();
        mesh.disable_x_mesh().bold_line_style(GRID).label_style(FONT).x_desc(parameter);
        mesh.x_label_formatter(&label).y_label_formatter(&label).draw()?;
        for (number, line) in lines.iter().enumerate() {
            let colour = nth_colour(number);
            let points = line.points.iter().map(|(x, spread)| spread.map(|y| (on_log_axis(*x), on_log_axis(y))));
            for [low, median, high] in points.clone() {
                chart.draw_series(LineSeries::new([low, high], colour.stroke_width(2)))?;
                chart.draw_series([Circle::new(median, 4, colour.filled())])?;
            }
            chart.draw_series(LineSeries::new(points.map(|[_, median, _]| median), colour.stroke_width(2)))?;
            legend(area, number, &line.name, colour)?;
        }
        Ok(())
    })
}

/// A plot of values per second. Timelines of the same length share their time axis, so that shades line up.
#[must_use]
pub fn timeline(title: &str, unit: &str, seconds: f64, series: &[Series], shades: &[Shade]) -> String {
    let mut overlay = String::new();
    let svg = render(title, 180, |area| {
        let most = series.iter().flat_map(|series| series.values.iter().flatten()).copied().fold(1.0, f64::max);
        let mut chart = builder(area, 24).build_cartesian_2d(0.0..seconds.max(1.0), 0.0..most)?;
        let x_label = |x: &f64| format!("{} s", label(x));
        let y_label = |y: &f64| format!("{} {unit}", label(y));
        let mut mesh = chart.configure_mesh();
        mesh.disable_x_mesh().max_light_lines(0).bold_line_style(GRID).label_style(FONT).y_labels(5);
        mesh.x_label_formatter(&x_label).y_label_formatter(&y_label).draw()?;
        for (number, series) in series.iter().enumerate() {
            // Each value is a dash as wide as its second, so that one between two gaps is visible.
            let dash = |(value, x): (&Option<f64>, u32)| value.map(|y| [0.1, 0.9].map(|dx| (f64::from(x) + dx, y)));
            let dashes: Vec<_> = series.values.iter().zip(0..).map(dash).collect();
            for run in dashes.split(Option::is_none).filter(|run| !run.is_empty()) {
                chart.draw_series(LineSeries::new(run.iter().flatten().flatten().copied(), rgb(series.colour)))?;
            }
            legend(area, number, series.name, rgb(series.colour))?;
        }
        // Written by hand, because plotters has no tooltips.
        for shade in shades {
            let (x, y) = chart.backend_coord(&(shade.from_s.min(seconds), most));
            let (right, bottom) = chart.backend_coord(&(shade.until_s.min(seconds), 0.0));
            let width = (right - x).max(2);
            let height = bottom - y;
            let tooltip = escape(&shade.tooltip);
            let _ = writeln!(
                overlay,
                "<rect x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"{height}\" fill=\"#d33\" opacity=\".15\">\
                 <title>{tooltip}</title></rect>"
            );
        }
        Ok(())
    });
    svg.replace("</svg>", &(overlay + "</svg>"))
}

/// Calls `draw` with the area below the title.
fn render(title: &str, height: u32, draw: impl FnOnce(&Area<'_>) -> Drawn) -> String {
    let mut svg = String::new();
    let root = SVGBackend::with_string(&mut svg, (WIDTH, height)).into_drawing_area();
    let drawn = root.fill(&WHITE).and_then(|()| root.draw_text(title, &text_style(HPos::Left), (16, 16)));
    drawn.and_then(|()| draw(&root.margin(36, 0, 0, 0))).expect("drawing into a string does no I/O");
    drop(root);
    svg
}

/// A chart with labels on the left and below, and room for a legend on the right.
fn builder<'a, 'b>(area: &'a Area<'b>, bottom: u32) -> ChartBuilder<'a, 'static, SVGBackend<'b>> {
    let mut builder = ChartBuilder::on(area);
    builder.margin_right(160).y_label_area_size(70).x_label_area_size(bottom);
    builder
}

fn legend(area: &Area<'_>, number: usize, name: &str, colour: RGBColor) -> Drawn {
    let x = WIDTH as i32 - 145;
    let y = 8 + 18 * number as i32;
    area.draw(&Circle::new((x, y), 4, colour.filled()))?;
    area.draw_text(name, &text_style(HPos::Left), (x + 10, y))
}

fn text_style(anchor: HPos) -> TextStyle<'static> {
    TextStyle::from(FONT).pos(Pos::new(anchor, VPos::Center))
}

fn rgb(colour: u32) -> RGBColor {
    let [_, red, green, blue] = colour.to_be_bytes();
    RGBColor(red, green, blue)
}

fn nth_colour(number: usize) -> RGBColor {
    rgb(COLOURS[number % COLOURS.len()])
}

/// The nearest value that a logarithmic axis can show.
fn on_log_axis(value: f64) -> f64 {
    value.clamp(1e-3, 1e12)
}

/// An axis that covers `values`. The default ticks are at 1, 2 and 5 of every decade, or at 1 only for a wide range.
fn log_axis(values: impl Iterator<Item = f64> + Clone, ticks: Option<Vec<f64>>) -> WithKeyPoints<LogCoord<f64>> {
    let low = on_log_axis(values.clone().fold(f64::INFINITY, f64::min));
    let range = low / 1.15..on_log_axis(values.fold(low, f64::max)) * 1.15;
    let steps: &[f64] = if range.end / range.start > 300.0 { &[1.0] } else { &[1.0, 2.0, 5.0] };
    let round = (-3..=12).flat_map(|power| steps.iter().map(move |step| step * 10_f64.powi(power)));
    let ticks = ticks.unwrap_or_else(|| round.filter(|tick| range.contains(tick)).collect());
    range.log_scale().with_key_points(ticks)
}

fn label(value: &f64) -> String {
    match *value {
        1e6.. => format!("{} M", (value / 1e4).round() / 1e2),
        1e4..1e6 => format!("{} k", (value / 1e1).round() / 1e2),
        _ => format!("{}", (value * 1e3).round() / 1e3),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timeline_of(text: &'static str, values: &[Option<f64>]) -> String {
        let shade = Shade { from_s: 0.0, until_s: 1.0, tooltip: text.to_owned() };
        timeline(text, text, 3.0, &[Series { name: text, colour: 0x123456, values: values.to_vec() }], &[shade])
    }

    #[test]
    fn text_is_escaped_and_any_value_is_drawn() {
        let text = "<b>";
        let spread = [0.0, 1.0, f64::INFINITY];
        let line = Sweep { name: text.to_owned(), points: vec![(0.0, spread)] };
        let row = (text.to_owned(), text.to_owned(), spread);
        for svg in [timeline_of(text, &[]), sweep(text, text, &[line]), sweep(text, text, &[]), ranges(text, &[row])] {
            assert!(svg.starts_with("<svg") && svg.trim_end().ends_with("</svg>"), "{svg}");
            assert!(svg.contains("&lt;b&gt;") && !svg.contains(text), "{svg}");
        }
    }

    #[test]
    fn gap_breaks_the_line() {
        let lines = |middle| timeline_of("t", &[Some(1.0), middle, Some(2.0)]).matches("stroke=\"#123456\"").count();
        assert_eq!((lines(Some(1.0)), lines(None)), (1, 2));
    }
}
