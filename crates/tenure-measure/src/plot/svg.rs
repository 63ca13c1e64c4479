//! The SVG elements that all charts use.

pub(super) const WIDTH: f64 = 920.0;
pub(super) const HALF_WIDTH: f64 = WIDTH / 2.0;

pub(super) fn document(height: f64, body: &str) -> String {
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" \
         font-size=\"12\" fill=\"#222\">\n<rect width=\"{WIDTH}\" height=\"{height}\" fill=\"#fff\"/>\n{body}</svg>\n"
    )
}

pub(super) fn group(left: f64, top: f64, body: &str) -> String {
    format!("<g transform=\"translate({left} {top})\">\n{body}</g>\n")
}

pub(super) fn heading(title: &str) -> String {
    format!("<text x=\"16\" y=\"25\" font-size=\"14\" font-weight=\"bold\">{}</text>\n", escape(title))
}

pub(super) fn text(x: f64, y: f64, anchor: &str, text: &str) -> String {
    format!("<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{}</text>\n", escape(text))
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
