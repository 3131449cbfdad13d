//! A minimal SVG writer with layers, XML escaping and rounded coordinates.

use std::fmt::{Display, Write as _};

/// Width of one character of the chart's monospace font, in pixels.
pub(super) const CHAR_WIDTH: f64 = 5.45;

/// The layers of a drawing, from bottom to top.
#[derive(Debug, Default)]
pub(super) struct Canvas {
    pub(super) lanes: Layer,
    pub(super) boxes: Layer,
    pub(super) arrows: Layer,
    pub(super) labels: Layer,
}

impl Canvas {
    pub(super) fn finish(self) -> String {
        [self.lanes, self.boxes, self.arrows, self.labels]
            .map(|layer| format!("<g>\n{}</g>\n", layer.0))
            .concat()
    }
}

/// The SVG markup of one layer.
#[derive(Debug, Default)]
pub(super) struct Layer(String);

impl Layer {
    /// Wraps the elements that `draw` adds in a group whose tooltip is `title`.
    pub(super) fn group(&mut self, class: &str, title: &str, draw: impl FnOnce(&mut Self)) {
        let title = escape(title);
        self.put(format_args!("<g class=\"{class}\"><title>{title}</title>"));
        draw(self);
        self.0.push_str("</g>\n");
    }

    pub(super) fn line(&mut self, class: &str, [x1, y1]: [f64; 2], [x2, y2]: [f64; 2]) {
        let (x1, y1, x2, y2) = (round(x1), round(y1), round(x2), round(y2));
        self.put(format_args!(
            "<path class=\"{class}\" d=\"M{x1} {y1}L{x2} {y2}\"/>"
        ));
    }

    /// Draws the head of an arrow from `from` to `to`.
    pub(super) fn arrowhead(&mut self, class: &str, from: [f64; 2], to: [f64; 2]) {
        let (dx, dy) = (to[0] - from[0], to[1] - from[1]);
        let length = dx.hypot(dy).max(1.0);
        let (ux, uy) = (dx / length, dy / length);
        let corner = |side: f64| {
            let x = to[0] - 8.0 * ux - side * 3.2 * uy;
            let y = to[1] - 8.0 * uy + side * 3.2 * ux;
            format!("{} {}", round(x), round(y))
        };
        let tip = format!("{} {}", round(to[0]), round(to[1]));
        let (left, right) = (corner(1.0), corner(-1.0));
        self.put(format_args!(
            "<path class=\"{class}\" d=\"M{tip}L{left}L{right}Z\"/>"
        ));
    }

    /// Draws a cross, which marks a lost message or the end of a process.
    pub(super) fn cross(&mut self, class: &str, [x, y]: [f64; 2]) {
        let [l, r, t, b] = [x - 4.0, x + 4.0, y - 4.0, y + 4.0].map(round);
        self.put(format_args!(
            "<path class=\"{class}\" d=\"M{l} {t}L{r} {b}M{l} {b}L{r} {t}\"/>"
        ));
    }

    pub(super) fn rectangle(&mut self, class: &str, [x, y]: [f64; 2], [w, h]: [f64; 2]) {
        let (x, y, w, h) = (round(x), round(y), round(w), round(h.max(2.0)));
        self.put(format_args!(
            "<rect class=\"{class}\" x=\"{x}\" y=\"{y}\" width=\"{w}\" height=\"{h}\" rx=\"3\"/>"
        ));
    }

    pub(super) fn dot(&mut self, class: &str, [x, y]: [f64; 2]) {
        let (x, y) = (round(x), round(y));
        self.put(format_args!(
            "<circle class=\"{class}\" cx=\"{x}\" cy=\"{y}\" r=\"3.2\"/>"
        ));
    }

    /// Draws text that starts at the given point, or ends there if `class` right-aligns it.
    pub(super) fn text(&mut self, class: &str, [x, y]: [f64; 2], text: &str) {
        let (x, y, text) = (round(x), round(y), escape(text));
        self.put(format_args!(
            "<text class=\"{class}\" x=\"{x}\" y=\"{y}\">{text}</text>"
        ));
    }

    fn put(&mut self, content: impl Display) {
        // Writing to a string cannot fail.
        let _ = write!(self.0, "{content}");
    }
}

/// Rounds to a tenth of a pixel, to keep files small.
fn round(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}

/// Truncates `text` with an ellipsis to a width of `pixels`.
pub(super) fn fit(text: &str, pixels: f64) -> String {
    let max_chars = (pixels / CHAR_WIDTH).max(4.0) as usize;
    if text.chars().count() <= max_chars {
        return text.to_owned();
    }
    text.chars().take(max_chars - 1).chain(['…']).collect()
}

/// Wraps `text` to a width of `pixels`, breaking at spaces where possible.
pub(super) fn wrap(text: &str, pixels: f64) -> Vec<String> {
    let max_chars = (pixels / CHAR_WIDTH).max(8.0) as usize;
    let mut lines = vec![String::new()];
    for word in text.split_whitespace() {
        let mut rest: Vec<char> = word.chars().collect();
        while !rest.is_empty() {
            let line = lines.last_mut().expect("there is always a line");
            let used = line.chars().count();
            let space = usize::from(used > 0);
            if used + space + rest.len() <= max_chars {
                line.extend([' '].iter().take(space).chain(&rest));
                break;
            }
            if used == 0 {
                line.extend(rest.drain(..max_chars));
            }
            lines.push(String::new());
        }
    }
    lines
}

/// Escapes `text` for use in XML content or attributes.
pub(super) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\'' => escaped.push_str("&#39;"),
            '\n' | '\t' => escaped.push(character),
            // XML 1.0 (section 2.2) cannot represent these characters.
            '\u{fffe}' | '\u{ffff}' => escaped.push('\u{fffd}'),
            other if other.is_control() => escaped.push('\u{fffd}'),
            other => escaped.push(other),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escape_neutralizes_markup() {
        let escaped = escape("</title><script>\"'&\u{0}\u{1b}");
        assert!(!escaped.contains(['<', '>', '"', '\'', '\u{0}', '\u{1b}']));
        assert!(escaped.starts_with("&lt;/title&gt;&lt;script&gt;"));
    }

    #[test]
    fn wrap_respects_width_and_preserves_text() {
        let text = "a wordthatistoolongforitsline and some more";
        let lines = wrap(text, 12.0 * CHAR_WIDTH);
        let fits = |line: &String| line.chars().count() <= 12;
        assert!(lines.iter().all(fits), "{lines:?}");
        let joined = lines.concat().replace(' ', "");
        assert_eq!(joined, text.replace(' ', ""));
    }
}
