//! Draws the full-screen view of `kvctl top`, and keeps its history and scroll positions.

use super::{
    rates::Snapshot,
    tables::{self, Level, Section},
};
use crate::output::escaped;
use kvorum_client::{
    ClientError,
    admin::{hot::HotShard, monitor::ClusterSample},
};
use ratatui::{
    Frame,
    crossterm::event::KeyCode,
    layout::{Constraint, Layout, Rect},
    style::{Color, Style, Stylize as _},
    text::{Line, Span},
    widgets::{Block, BorderType, Cell, RenderDirection, Row, Sparkline, Table},
};
use std::collections::VecDeque;

/// More than the columns of a plot on any terminal.
const HISTORY_MAX: usize = 512;
/// A lower terminal gets the figures without their plots.
const PLOTS_FROM_LINES: u16 = 22;
const PAGE_ROWS: usize = 10;
/// The borders and the header of a table.
const FRAME_LINES: u16 = 3;
const TABLES: usize = 4;

pub struct Screen {
    snapshot: Snapshot,
    /// Why the last sample failed.
    failure: Option<String>,
    /// Requests a second and p99 in microseconds, the newest first.
    history: VecDeque<[u64; 2]>,
    /// The table that the arrow keys scroll, and the first row of each.
    focus: usize,
    offsets: [usize; TABLES],
}

fn color(level: Level) -> Color {
    match level {
        Level::Good => Color::Green,
        Level::Degraded => Color::Yellow,
        Level::Bad => Color::Red,
    }
}

fn block(title: String) -> Block<'static> {
    let title = Span::raw(format!(" {title} ")).style(Style::reset().bold());
    Block::bordered().border_type(BorderType::Rounded).border_style(Color::DarkGray).title(title)
}

impl Screen {
    pub fn new(snapshot: Snapshot) -> Self {
        Screen { snapshot, failure: None, history: VecDeque::new(), focus: 1, offsets: [0; TABLES] }
    }

    pub fn update(&mut self, sample: Result<(ClusterSample, Vec<HotShard>), ClientError>) {
        self.failure = sample.as_ref().err().map(|error| escaped(error.to_string().as_bytes()));
        let point = sample.ok().and_then(|(sample, hot_shards)| {
            self.snapshot = Snapshot { hot_shards, ..Snapshot::new(sample, Some(&self.snapshot.sample)) };
            let total = self.snapshot.total.as_ref()?;
            let p99_ms = self.snapshot.latency_ms(Some(total), 0.99).unwrap_or(0.0);
            Some([(total.reads + total.writes).ceil() as u64, (p99_ms * 1_000.0) as u64])
        });
        self.history.push_front(point.unwrap_or_default());
        self.history.truncate(HISTORY_MAX);
    }

    pub fn press(&mut self, key: KeyCode) {
        let offset = &mut self.offsets[self.focus];
        match key {
            KeyCode::Tab => self.focus = (self.focus + 1) % TABLES,
            KeyCode::BackTab => self.focus = (self.focus + TABLES - 1) % TABLES,
            KeyCode::Down | KeyCode::Char('j') => *offset += 1,
            KeyCode::Up | KeyCode::Char('k') => *offset = offset.saturating_sub(1),
            KeyCode::PageDown => *offset += PAGE_ROWS,
            KeyCode::PageUp => *offset = offset.saturating_sub(PAGE_ROWS),
            _ => {}
        }
    }

    pub fn draw(&mut self, frame: &mut Frame<'_>) {
        let snapshot = &self.snapshot;
        let height = frame.area().height;
        let nodes = tables::nodes(snapshot);
        let keyspaces = tables::keyspaces(snapshot);
        let shards = tables::hot_shards(snapshot);
        let moves = tables::moves(snapshot);
        let lines =
            |rows: usize, max: u16| Constraint::Length(rows.clamp(1, usize::from(max.max(1))) as u16 + FRAME_LINES);
        let [head, plots, nodes_area, keyspaces_area, shards_area, moves_area, foot] = Layout::vertical([
            Constraint::Length(1),
            Constraint::Length(if height >= PLOTS_FROM_LINES { (height / 6).clamp(4, 8) } else { 1 }),
            lines(nodes.rows.len(), height / 5),
            Constraint::Fill(1),
            lines(shards.rows.len(), height / 10),
            lines(moves.rows.len(), height / 10),
            Constraint::Length(1),
        ])
        .areas(frame.area());
        let ((level, word), summary) = match &self.failure {
            Some(failure) => ((Level::Bad, "out of date"), failure.clone()),
            None => (tables::verdict(snapshot), tables::summary(snapshot)),
        };
        let verdict = Span::raw(format!(" {word} ")).fg(color(level)).reversed().bold();
        frame.render_widget(Line::from(vec![verdict, Span::raw(" "), Span::raw(summary)]), head);
        frame.render_widget(Line::raw(" q quit   Tab next table   Up, Down scroll").dim(), foot);
        self.draw_plots(frame, plots);
        self.draw_table(frame, nodes_area, 0, "Nodes", nodes);
        self.draw_table(frame, keyspaces_area, 1, "Keyspaces", keyspaces);
        self.draw_table(frame, shards_area, 2, "Busiest shards", shards);
        self.draw_table(frame, moves_area, 3, "Moves", moves);
    }

    fn draw_plots(&self, frame: &mut Frame<'_>, area: Rect) {
        let titles = [tables::throughput(&self.snapshot), tables::latency(&self.snapshot)];
        if area.height < 3 {
            return frame.render_widget(Line::raw(format!(" {}", titles.join("  "))), area);
        }
        let areas: [Rect; 2] = Layout::horizontal([Constraint::Fill(3), Constraint::Fill(2)]).areas(area);
        for (index, (title, area)) in titles.into_iter().zip(areas).enumerate() {
            let shown = self.history.iter().take(area.width.saturating_sub(2).into());
            let values: Vec<u64> = shown.map(|point| point[index]).collect();
            let max = values.iter().max().copied().unwrap_or(0);
            let scale = match index {
                0 => format!(" max {max}/s "),
                _ => format!(" max p99 {} ", tables::latency_text(Some(max as f64 / 1_000.0))),
            };
            let plot = Sparkline::default().data(values).direction(RenderDirection::RightToLeft);
            let plot = plot.block(block(title).title_bottom(scale)).style([Color::Cyan, Color::Magenta][index]);
            frame.render_widget(plot, area);
        }
    }

    fn draw_table<const N: usize>(
        &mut self,
        frame: &mut Frame<'_>,
        area: Rect,
        index: usize,
        title: &str,
        Section { header, rows }: Section<N>,
    ) {
        let visible = usize::from(area.height.saturating_sub(FRAME_LINES));
        let offset = self.offsets[index].min(rows.len().saturating_sub(visible));
        self.offsets[index] = offset;
        let mut block = block(if rows.len() > visible {
            format!("{title}, {} to {} of {}", offset + 1, offset + visible, rows.len())
        } else {
            title.to_owned()
        });
        if index == self.focus {
            block = block.border_style(Color::Blue);
        }
        // A column that does not fit is left out, since a part of a number would mislead. Text in the last is cut.
        let mut room = usize::from(area.width);
        let width = |column: usize| {
            let cells = rows.iter().map(|(_, cells)| Span::raw(&cells[column]).width());
            let width = cells.fold(header[column].len(), usize::max);
            let is_text = matches!(header[column], "DETAIL" | "BUSIEST KEY");
            let width = if is_text { width.min(room.saturating_sub(2)) } else { width };
            room = room.checked_sub(width + 2)?;
            Some(width as u16)
        };
        let widths: Vec<u16> = (0..N).map_while(width).collect();
        let row = |(level, cells): (Level, [String; N])| {
            let style = |column| if column == 1 { Style::from(color(level)) } else { Style::new() };
            Row::new(cells.into_iter().enumerate().map(|(column, text)| Cell::new(text).style(style(column))))
        };
        if !widths.is_empty() {
            let table = Table::new(rows.into_iter().skip(offset).take(visible).map(row), widths);
            frame.render_widget(table.header(Row::new(header).dim()).column_spacing(2).block(block), area);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::proto::{HotKey, NodeDescription, NodeSample};
    use ratatui::{Terminal, backend::TestBackend};

    #[test]
    fn any_size_of_terminal_is_drawn_with_control_characters_escaped() {
        let description = Some(NodeDescription { zone: "\u{1b}[2J\u{9b}\n".to_owned(), ..Default::default() });
        let sample =
            ClusterSample { nodes: vec![NodeSample { description, ..Default::default() }], ..Default::default() };
        let mut screen = Screen::new(Snapshot::new(sample.clone(), None));
        let keys = vec![HotKey { key: "key\u{1b}[H".into(), ..Default::default() }];
        screen.update(Ok((sample, vec![HotShard { keys, ..Default::default() }])));
        screen.press(KeyCode::PageDown);
        for (width, height) in [(0, 0), (1, 1), (7, 60), (200, 3), (80, 24), (200, 50)] {
            let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
            let frame = terminal.draw(|frame| screen.draw(frame)).unwrap();
            let text: String = frame.buffer.content.iter().map(|cell| cell.symbol()).collect();
            assert!((width, height) != (200, 50) || text.contains(r"\u{1b}[2J\u{9b}\n"), "{text}");
            assert!((width, height) != (200, 50) || text.contains(r"key\u{1b}[H"), "{text}");
        }
    }
}
