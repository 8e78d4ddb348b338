//! The two formats of `/metrics`: Prometheus text, which every scraper reads, and OpenMetrics for
//! scrapers that accept it.

/// How the metrics are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// Prometheus text 0.0.4.
    Text,
    /// OpenMetrics 1.0.0.
    OpenMetrics,
}

impl Form {
    /// Returns the format that an `Accept` header prefers. OpenMetrics is chosen only if it is
    /// named explicitly, because browsers and `curl` accept anything.
    pub(crate) fn accepted(accept: &str) -> Self {
        let quality = |types: &[&str]| {
            let ranges = accept.split(',').filter(|range| {
                let named = range.split(';').next().unwrap_or_default().trim();
                types.iter().any(|wanted| named.eq_ignore_ascii_case(wanted))
            });
            ranges.map(quality_of).fold(0.0, f32::max)
        };
        let open_metrics = quality(&["application/openmetrics-text"]);
        if open_metrics > 0.0 && open_metrics >= quality(&["text/plain"]) {
            Self::OpenMetrics
        } else {
            Self::Text
        }
    }

    pub(crate) fn content_type(self) -> &'static str {
        match self {
            Self::Text => "text/plain; version=0.0.4; charset=utf-8",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }

    /// Converts OpenMetrics text to this format.
    pub(super) fn write(self, open_metrics: String) -> String {
        match self {
            Self::Text => plain(&open_metrics),
            Self::OpenMetrics => open_metrics,
        }
    }
}

/// Returns the quality (`q`) of one media range in an `Accept` header, or 1 if it states none.
fn quality_of(range: &str) -> f32 {
    let stated = range.split(';').skip(1).find_map(|parameter| {
        let (name, value) = parameter.split_once('=')?;
        name.trim().eq_ignore_ascii_case("q").then(|| value.trim().parse().unwrap_or(0.0))
    });
    stated.unwrap_or(1.0)
}

/// Converts OpenMetrics to Prometheus text, in which a counter is declared under the name of its
/// sample, and there are no units and no end marker.
fn plain(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    let mut help = None;
    for line in open_metrics.lines() {
        if let Some(described) = line.strip_prefix("# HELP ") {
            help = described.split_once(' ');
        } else if let Some((name, kind)) =
            line.strip_prefix("# TYPE ").and_then(|typed| typed.split_once(' '))
        {
            let (ending, kind) = match kind {
                "counter" => ("_total", kind),
                "unknown" => ("", "untyped"),
                _ => ("", kind),
            };
            if let Some((_, help)) = help.take() {
                text.extend(["# HELP ", name, ending, " ", help, "\n"]);
            }
            text.extend(["# TYPE ", name, ending, " ", kind, "\n"]);
        } else if !line.starts_with('#') {
            text.extend([line, "\n"]);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_metrics_are_for_who_asks_for_them() {
        let prometheus = "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.6,application/openmetrics-text;version=0.0.1;q=0.5,\
                          text/plain;version=1.0.0;escaping=allow-utf-8;q=0.4,text/plain;version=0.0.4;q=0.3,*/*;q=0.2";
        for (accept, form) in [
            ("", Form::Text),
            ("*/*", Form::Text),
            ("text/plain", Form::Text),
            ("text/html,application/xhtml+xml,*/*;q=0.8", Form::Text),
            (prometheus, Form::OpenMetrics),
            ("Application/OpenMetrics-Text", Form::OpenMetrics),
            ("application/openmetrics-text; q=0, text/plain", Form::Text),
            ("application/openmetrics-text;q=0.2, text/plain;q=0.9", Form::Text),
            ("application/openmetrics-text;q=soon", Form::Text),
        ] {
            assert_eq!(Form::accepted(accept), form, "{accept}");
        }
    }

    #[test]
    fn in_plain_text_a_counter_is_named_like_its_row() {
        let open_metrics = "\
# HELP asked Questions.
# TYPE asked counter
asked_total{kind=\"a\"} 1
# HELP took_seconds Time.
# TYPE took_seconds histogram
# UNIT took_seconds seconds
took_seconds_sum 0.5
# TYPE odd unknown
odd 1
# EOF
";

        let text = "\
# HELP asked_total Questions.
# TYPE asked_total counter
asked_total{kind=\"a\"} 1
# HELP took_seconds Time.
# TYPE took_seconds histogram
took_seconds_sum 0.5
# TYPE odd untyped
odd 1
";
        assert_eq!(Form::Text.write(open_metrics.to_owned()), text);
        assert_eq!(Form::OpenMetrics.write(open_metrics.to_owned()), open_metrics);
    }
}
