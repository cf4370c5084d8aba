//! Pictures of latencies.

use std::fmt::Write as _;
use std::time::Duration;

use hdrhistogram::Histogram;

/// Parts of all commits whose latency is reported.
pub(crate) const QUANTILES: [(&str, f64); 6] =
    [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999), ("p99.99", 0.9999), ("max", 1.0)];

const WIDTH: f64 = 760.0;
const HEIGHT: f64 = 400.0;
const MARGIN: f64 = 60.0;
const COLORS: [&str; 4] = ["#2563eb", "#c2410c", "#15803d", "#7e22ce"];

/// Returns the shortest latency in microseconds, then latencies that fewer and fewer commits exceed. Two points halve
/// their number.
pub(crate) fn exceeded_us(latencies_ns: &Histogram<u64>) -> Vec<f64> {
    curve(latencies_ns.len(), |part| latencies_ns.value_at_quantile(part) as f64 / 1000.0)
}

/// Like [`exceeded_us`], for `count` latencies with these quantiles.
pub(crate) fn curve(count: u64, quantile_us: impl Fn(f64) -> f64) -> Vec<f64> {
    let exceeding = (0..40).map(|step| 0.5_f64.powf(f64::from(step) / 2.0));
    let counted = exceeding.take_while(|part| part * count as f64 >= 1.0);
    counted.map(|part| quantile_us(1.0 - part)).collect()
}

/// Draws curves of [`exceeded_us`] as SVG, both axes on logarithmic scales.
pub(crate) fn draw(curves: &[(&str, Vec<f64>)]) -> String {
    let all = || curves.iter().flat_map(|(_, curve)| curve.iter()).copied().filter(|us| *us > 0.0);
    let lowest = all().fold(f64::MAX, f64::min).log10().floor();
    let highest = all().fold(f64::MIN, f64::max).log10().ceil().max(lowest + 1.0);
    let steps = curves.iter().map(|(_, curve)| curve.len()).max().unwrap_or(0).max(2) as f64 - 1.0;
    let x = |step: f64| MARGIN + step / steps * (WIDTH - MARGIN - 20.0);
    let y = |us: f64| HEIGHT - MARGIN - (us.max(1e-9).log10() - lowest) / (highest - lowest) * (HEIGHT - MARGIN - 20.0);
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" font-family=\"sans-serif\" font-size=\"13\">\n\
         <rect width=\"{WIDTH}\" height=\"{HEIGHT}\" fill=\"white\"/>\n"
    );
    for exponent in lowest as i32..=highest as i32 {
        let (us, at) = (10_f64.powi(exponent), y(10_f64.powi(exponent)));
        let label = Duration::from_nanos((us * 1000.0) as u64);
        let _ = writeln!(svg, "<path d=\"M{MARGIN} {at:.1}H{}\" stroke=\"#ddd\"/>", WIDTH - 20.0);
        let _ =
            writeln!(svg, "<text x=\"{}\" y=\"{:.1}\" text-anchor=\"end\">{label:?}</text>", MARGIN - 6.0, at + 4.0);
    }
    for (name, part) in &QUANTILES[..5] {
        let step = -2.0 * (1.0 - part).log2();
        if step <= steps {
            let _ = writeln!(svg, "<path d=\"M{:.1} 20V{}\" stroke=\"#ddd\"/>", x(step), HEIGHT - MARGIN);
            let below = HEIGHT - MARGIN + 18.0;
            let _ = writeln!(svg, "<text x=\"{:.1}\" y=\"{below}\" text-anchor=\"middle\">{name}</text>", x(step));
        }
    }
    for ((at, (name, curve)), color) in curves.iter().enumerate().zip(COLORS) {
        let line: Vec<String> =
            curve.iter().enumerate().map(|(step, us)| format!("{:.1},{:.1}", x(step as f64), y(*us))).collect();
        let _ = writeln!(
            svg,
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{color}\" stroke-width=\"2\"/>",
            line.join(" ")
        );
        let legend = MARGIN + 12.0 + 110.0 * at as f64;
        let _ = writeln!(svg, "<text x=\"{legend}\" y=\"{}\" fill=\"{color}\">{name}</text>", HEIGHT - 12.0);
    }
    svg + "</svg>\n"
}
