//! Wraps the chart in a self-contained HTML page with zoom, tooltips and filters for message
//! classes.

use super::svg::escape;

/// A self-contained page around an SVG document.
pub(super) fn page(title: &str, svg: &str) -> String {
    let title = escape(title);
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <title>{title}</title>\n<style>\n{STYLE}</style>\n</head>\n<body>\n{TOOLS}\n\
         <main>\n{svg}</main>\n<div id=\"hint\"></div>\n<script>\n{SCRIPT}</script>\n</body>\n</html>\n"
    )
}

const TOOLS: &str = "<nav>
<button id=\"out\" title=\"zoom out\">−</button><button id=\"in\" title=\"zoom in\">+</button>
<label><input type=\"checkbox\" data-kind=\"session\" checked> session</label>
<label><input type=\"checkbox\" data-kind=\"commit\" checked> commits and replies</label>
<label><input type=\"checkbox\" data-kind=\"stream\" checked> updates</label>
<label><input type=\"checkbox\" data-kind=\"page\" checked> pages</label>
<label><input type=\"checkbox\" data-kind=\"beat\" checked> heartbeats</label>
<a href=\"#end\" id=\"last\">jump to end</a>
</nav>";

const STYLE: &str = include_str!("page.css");
const SCRIPT: &str = include_str!("page.js");
