//! Draws the pages of `top` on the terminal, and handles keys.

use super::page::{Page, View};
use super::table::Order;
use ratatui::backend::CrosstermBackend;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyModifiers};
use ratatui::crossterm::{cursor, execute, terminal};
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Style;
use ratatui::text::Line;
use ratatui::widgets::Paragraph;
use ratatui::{DefaultTerminal, Terminal, TerminalOptions, Viewport};
use std::io::{self, IsTerminal as _};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// The size of a terminal that reports none, such as a serial console.
const DEFAULT_AREA: Rect = Rect::new(0, 0, 80, 24);
const HELP: &str = "q: quit   Tab: next table   ←/→: sort   r: reverse   ↑/↓: scroll";

fn terminal_area() -> Rect {
    match terminal::window_size() {
        Ok(size) if size.columns > 0 && size.rows > 0 => Rect::new(0, 0, size.columns, size.rows),
        _ => DEFAULT_AREA,
    }
}

/// Returns the width for plain text: that of `$COLUMNS` or of the terminal, or else 80.
pub fn text_width() -> usize {
    let area = if io::stdout().is_terminal() { terminal_area() } else { DEFAULT_AREA };
    let requested = std::env::var("COLUMNS").ok().and_then(|text| text.parse::<u16>().ok());
    requested.filter(|width| *width > 0).unwrap_or(area.width).into()
}

/// Keeps the terminal in raw mode and on its alternate screen, until dropped.
pub struct Screen {
    /// `None` until the first frame, and after the terminal has changed its size.
    terminal: Option<DefaultTerminal>,
    area: Rect,
    page: Page,
    view: View,
    /// The number of lines that are scrolled out at the top.
    scroll: usize,
}

impl Screen {
    pub fn open() -> io::Result<Screen> {
        terminal::enable_raw_mode()?;
        let screen = Screen {
            terminal: None,
            area: terminal_area(),
            page: Page::default(),
            view: View::default(),
            scroll: 0,
        };

        execute!(io::stdout(), terminal::EnterAlternateScreen)?;
        Ok(screen)
    }

    /// Shows each of `pages`, which are due every `interval`, until the user quits.
    pub async fn run(
        mut self,
        mut pages: mpsc::Receiver<Page>,
        interval: Duration,
    ) -> io::Result<()> {
        let mut events = spawn_event_reader();

        loop {
            self.page.expire(Instant::now(), interval);
            self.draw()?;

            tokio::select! {
                Some(page) = pages.recv() => self.page = page,
                // An overdue page shows its age in seconds.
                () = tokio::time::sleep(Duration::from_secs(1)) => {}
                event = events.recv() => match event {
                    Some(Event::Key(key)) if is_quit(key) => return Ok(()),
                    Some(Event::Key(key)) => self.handle_key(key.code),
                    Some(Event::Resize(..)) => {
                        self.area = terminal_area();
                        self.terminal = None;
                    }
                    Some(_) => {}
                    // The terminal is gone.
                    None => return Ok(()),
                },
            }
        }
    }

    fn handle_key(&mut self, key: KeyCode) {
        let page_lines = usize::from(self.area.height.saturating_sub(2));

        match key {
            KeyCode::Down | KeyCode::Char('j') => self.scroll += 1,
            KeyCode::Up | KeyCode::Char('k') => self.scroll = self.scroll.saturating_sub(1),
            KeyCode::PageDown | KeyCode::Char(' ') => self.scroll += page_lines,
            KeyCode::PageUp => self.scroll = self.scroll.saturating_sub(page_lines),
            KeyCode::Home => self.scroll = 0,
            KeyCode::Tab => self.select_table(1),
            KeyCode::BackTab => self.select_table(-1),
            KeyCode::Right | KeyCode::Char('>') => self.sort_by_next_column(1),
            KeyCode::Left | KeyCode::Char('<') => self.sort_by_next_column(-1),
            KeyCode::Char('r') => {
                if let Some((order, _)) = self.selected_order() {
                    order.is_reversed = !order.is_reversed;
                }
            }
            _ => {}
        }
    }

    fn selected_position(&self) -> Option<usize> {
        self.page.tables.iter().position(|table| Some(table.name()) == self.view.selected)
    }

    fn select_table(&mut self, step: isize) {
        let position = cycle(self.selected_position(), step, self.page.tables.len());
        self.view.selected = position.map(|position| self.page.tables[position].name());

        // Keep the problems in view if the table starts in the upper half of the screen.
        let (_, first_line) = self.page.lines(&self.view, self.area.width.into());
        let is_in_view = first_line < usize::from(self.area.height / 2);
        self.scroll = if is_in_view { 0 } else { first_line };
    }

    /// Returns the order and the number of columns of the selected table, or else of the first.
    fn selected_order(&mut self) -> Option<(&mut Order, usize)> {
        let table = self.page.tables.get(self.selected_position().unwrap_or(0))?;
        Some((self.view.orders.entry(table.name()).or_default(), table.titles.len()))
    }

    fn sort_by_next_column(&mut self, step: isize) {
        if let Some((order, columns)) = self.selected_order() {
            *order = Order { column: cycle(order.column, step, columns), is_reversed: false };
        }
    }

    fn draw(&mut self) -> io::Result<()> {
        let [body, footer] =
            Layout::vertical([Constraint::Fill(1), Constraint::Length(1)]).areas(self.area);

        let (mut lines, _) = self.page.lines(&self.view, body.width.into());
        if self.page.tables.is_empty() {
            lines = vec![Line::from("Connecting to the cluster…")];
        }
        self.scroll = self.scroll.min(lines.len().saturating_sub(body.height.into()));
        let visible = lines.split_off(self.scroll);

        let has_more = visible.len() > usize::from(body.height);
        let help = if has_more { format!("{HELP} (more below)") } else { HELP.to_owned() };

        let terminal = match &mut self.terminal {
            Some(terminal) => terminal,
            None => self.terminal.insert(blank_terminal(self.area)?),
        };
        terminal.draw(|frame| {
            frame.render_widget(Paragraph::new(visible), body);
            frame.render_widget(Line::styled(help, Style::new().reversed()), footer);
        })?;
        Ok(())
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // Ignore errors, because a closed terminal does not need to be restored.
        let _ = execute!(io::stdout(), terminal::LeaveAlternateScreen, cursor::Show);
        let _ = terminal::disable_raw_mode();
    }
}

/// Clears the screen. The viewport is fixed, because ratatui draws nothing without a size.
fn blank_terminal(area: Rect) -> io::Result<DefaultTerminal> {
    execute!(io::stdout(), terminal::Clear(terminal::ClearType::All))?;

    let options = TerminalOptions { viewport: Viewport::Fixed(area) };
    Terminal::with_options(CrosstermBackend::new(io::stdout()), options)
}

/// Moves by `step` in the cycle `None`, `Some(0)`, …, `Some(count - 1)`.
fn cycle(current: Option<usize>, step: isize, count: usize) -> Option<usize> {
    let position = current.unwrap_or(count) as isize;
    let next = (position + step).rem_euclid(count as isize + 1) as usize;
    (next < count).then_some(next)
}

fn is_quit(key: KeyEvent) -> bool {
    // In raw mode, Ctrl-C sends no signal.
    let is_ctrl_c = key.code == KeyCode::Char('c') && key.modifiers == KeyModifiers::CONTROL;
    is_ctrl_c || matches!(key.code, KeyCode::Char('q' | 'Q'))
}

/// Reads the terminal's events on a detached thread that runs until the process exits.
fn spawn_event_reader() -> mpsc::Receiver<Event> {
    let (sender, receiver) = mpsc::channel(8);
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            if sender.blocking_send(event).is_err() {
                return;
            }
        }
    });
    receiver
}
