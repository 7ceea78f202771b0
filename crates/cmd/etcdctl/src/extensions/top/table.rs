//! Sortable tables that fit a given width.

use crate::output::text::masked;
use ratatui::style::Style;
use ratatui::text::{Line, Span};

/// Number of spaces between two columns.
const GAP: usize = 2;
/// Width to which a column may be cut to make a table fit.
const COLUMN_WIDTH_MIN: usize = 6;

/// A cell's text and style, and the number by which it sorts if it shows one.
#[derive(Clone, Debug)]
pub struct Cell {
    span: Span<'static>,
    number: Option<f64>,
}

impl Cell {
    pub fn text(text: impl AsRef<str>) -> Cell {
        Cell { span: Span::raw(masked(text.as_ref())), number: None }
    }

    /// Returns a cell that shows `number` in this `format`, or a dash if there is none.
    pub fn number(number: impl Into<Option<f64>>, format: impl Fn(f64) -> String) -> Cell {
        let number = number.into();
        Cell { number, ..Cell::text(number.map_or("-".to_owned(), format)) }
    }

    pub fn styled(self, style: Style) -> Cell {
        Cell { span: self.span.style(style), ..self }
    }
}

/// The order of a table's rows. Numbers descend and text ascends, unless it is reversed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Order {
    /// The index of the column, or `None` for the order in which the rows were given.
    pub column: Option<usize>,
    pub is_reversed: bool,
}

#[derive(Debug)]
pub struct Table {
    pub titles: Vec<&'static str>,
    pub rows: Vec<Vec<Cell>>,
    /// The titles of the columns that are left out if the table is too wide, least important first.
    pub optional: &'static [&'static str],
}

impl Table {
    /// Creates a table whose titles are separated by `|` in `header`.
    pub fn new(header: &'static str, rows: impl Iterator<Item = Vec<Cell>>) -> Table {
        Table { titles: header.split('|').collect(), rows: rows.collect(), optional: &[] }
    }

    /// Returns the first title, which identifies the table.
    pub fn name(&self) -> &'static str {
        self.titles[0]
    }

    /// Renders the header and the first `rows_max` rows within `width` columns.
    pub fn lines(&self, order: Order, rows_max: usize, width: usize) -> Vec<Line<'static>> {
        let header = self.header(order);
        let mut rows = vec![&header[..]];
        rows.extend(self.sorted(order).into_iter().take(rows_max));

        let columns = self.fit(&rows, order, width);
        rows.into_iter().map(|row| line(row, &columns)).collect()
    }

    fn header(&self, order: Order) -> Vec<Cell> {
        let mut cells = Vec::new();
        for (column, title) in self.titles.iter().enumerate() {
            let is_numeric = self.rows.iter().any(|row| row[column].number.is_some());
            let arrow = match order.column == Some(column) {
                false => "",
                true if is_numeric == order.is_reversed => "▲",
                true => "▼",
            };
            cells.push(Cell::text(format!("{title}{arrow}")).styled(Style::new().bold()));
        }
        cells
    }

    fn sorted(&self, order: Order) -> Vec<&[Cell]> {
        let mut rows = Vec::from_iter(self.rows.iter().map(Vec::as_slice));

        if let Some(column) = order.column {
            let number = |row: &[Cell]| row[column].number.unwrap_or(f64::NEG_INFINITY);
            rows.sort_by(|a, b| {
                let by_text = a[column].span.content.cmp(&b[column].span.content);
                number(b).total_cmp(&number(a)).then(by_text)
            });
        }

        if order.is_reversed {
            rows.reverse();
        }
        rows
    }

    /// Returns the columns to show, so that `rows` fit `width` if possible.
    fn fit(&self, rows: &[&[Cell]], order: Order, width: usize) -> Vec<Column> {
        let natural = |index: usize| {
            let width = rows.iter().map(|row| row[index].span.width()).max().unwrap_or(0);
            Column { index, width }
        };
        let mut columns = Vec::from_iter((0..self.titles.len()).map(natural));
        let is_too_wide = |columns: &[Column]| {
            columns.iter().map(|column| column.width + GAP).sum::<usize>() > width + GAP
        };

        // Leave out optional columns, except the one that the rows are sorted by.
        for title in self.optional {
            if is_too_wide(&columns) {
                columns.retain(|c| self.titles[c.index] != *title || order.column == Some(c.index));
            }
        }

        // Cut the widest of the rest.
        while is_too_wide(&columns) {
            match columns.iter_mut().max_by_key(|column| column.width) {
                Some(widest) if widest.width > COLUMN_WIDTH_MIN => widest.width -= 1,
                _ => break,
            }
        }
        columns
    }
}

/// A column that is shown: its position among all of the table's, and its width.
struct Column {
    index: usize,
    width: usize,
}

fn line(row: &[Cell], columns: &[Column]) -> Line<'static> {
    let mut line = Line::default();
    let mut start = 0;

    for column in columns {
        line.push_span(" ".repeat(start - line.width()));
        line.push_span(shortened(row[column.index].span.clone(), column.width));
        start += column.width + GAP;
    }
    line
}

/// Cuts the middle out of `span` if it exceeds `width`, because names often differ at their ends.
fn shortened(mut span: Span<'static>, width: usize) -> Span<'static> {
    let chars = Vec::from_iter(span.content.chars());
    let mut kept = width.min(chars.len());

    // A character may be two columns wide.
    while span.width() > width && kept > 0 {
        kept -= 1;
        let tail = kept / 3;
        let parts = [&chars[..kept - tail], &['…'], &chars[chars.len() - tail..]];
        span.content = String::from_iter(parts.concat()).into();
    }
    span
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(rows: &[(&str, Option<f64>)], order: Order, width: usize) -> Vec<String> {
        let cells = |&(name, size): &(&str, Option<f64>)| {
            vec![Cell::text(name), Cell::number(size, |size| size.to_string())]
        };
        let table =
            Table { optional: &["SIZE"], ..Table::new("NAME|SIZE", rows.iter().map(cells)) };
        table.lines(order, 2, width).iter().map(Line::to_string).collect()
    }

    #[test]
    fn all_rows_are_sorted_by_value_before_the_first_are_taken() {
        let rows = [("b", None), ("a", Some(9.0)), ("c", Some(10.0))];
        let by = |column, is_reversed| Order { column: Some(column), is_reversed };

        assert_eq!(render(&rows, by(1, false), 80), ["NAME  SIZE▼", "c     10", "a     9"]);
        assert_eq!(render(&rows, by(0, true), 80), ["NAME▼  SIZE", "c      10", "b      -"]);
    }

    #[test]
    fn wide_and_hostile_names_are_cut_and_masked() {
        let rows = [("\x1b[2Jlong-member-1", None), ("界界界界界界界界", None)];
        assert_eq!(render(&rows, Order::default(), 10), ["NAME", r"\u001b…r-1", "界界界…界"]);
    }
}
