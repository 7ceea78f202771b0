//! Draws tables with box-drawing characters, centered headers, right-aligned cells and one space of
//! padding.

/// Draws a table. Rows shorter than the headers are filled with empty cells.
pub fn draw(headers: &[&str], rows: &[Vec<String>]) -> String {
    let headers: Vec<String> = headers.iter().map(|h| h.to_uppercase().replace('_', " ")).collect();
    let widths: Vec<usize> = headers
        .iter()
        .enumerate()
        .map(|(column, header)| column_width(header, rows, column))
        .collect();

    let rule = |left: &str, middle: &str, right: &str| {
        let lines: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", lines.join(middle))
    };
    let line = |cells: Vec<String>| format!("│{}│\n", cells.join("│"));

    // The headers are centered.
    let mut text = rule("┌", "┬", "┐");
    let header_cells =
        headers.iter().zip(&widths).map(|(header, width)| format!(" {header:^width$} "));
    text += &line(header_cells.collect());

    // The cells are aligned to the right.
    if !rows.is_empty() {
        text += &rule("├", "┼", "┤");
    }
    for row in rows {
        let cells = widths
            .iter()
            .enumerate()
            .map(|(column, width)| format!(" {:>width$} ", cell(row, column)));
        text += &line(cells.collect());
    }

    text + &rule("└", "┴", "┘")
}

/// Returns the trimmed text of a cell, which is empty if the row is too short.
fn cell(row: &[String], column: usize) -> &str {
    row.get(column).map_or("", |text| text.trim())
}

/// Returns the number of characters in the longest cell or header of a column.
fn column_width(header: &str, rows: &[Vec<String>], column: usize) -> usize {
    let texts = rows.iter().map(|row| cell(row, column)).chain([header]);
    texts.map(|text| text.chars().count()).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #[test]
    fn headers_are_centered_and_cells_right_aligned() {
        let table = super::draw(&["id", "peer_addrs"], &[vec!["123456789".into(), "x".into()]]);
        assert_eq!(
            table,
            "┌───────────┬────────────┐\n│    ID     │ PEER ADDRS \
             │\n├───────────┼────────────┤\n│ 123456789 │          x \
             │\n└───────────┴────────────┘\n"
        );
    }

    #[test]
    fn empty_table_has_no_header_separator() {
        assert_eq!(super::draw(&["id"], &[]), "┌────┐\n│ ID │\n└────┘\n");
    }
}
