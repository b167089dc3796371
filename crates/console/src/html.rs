//! The components that pages share. `maud` escapes all text, and this crate never bypasses that.

use cluster_client::Error;
use maud::{Html, ToHtml, html};

use crate::context::PageContext;
use crate::format;
use crate::location::Url;

pub const ROWS_PER_PAGE: usize = 100;
/// A text of this length fills about two lines on a phone.
const SHORT_TEXT_BYTES: usize = 110;

/// The meaning of a colour. The variants are sorted by urgency, and `Bad` means that something is wrong now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tone {
    Bad,
    Warn,
    Info,
    Plain,
    Good,
}

impl Tone {
    pub fn class(self) -> &'static str {
        match self {
            Self::Bad => "bad",
            Self::Warn => "warn",
            Self::Info => "info",
            Self::Plain => "plain",
            Self::Good => "good",
        }
    }

    /// Each tone also has a shape, for readers who cannot distinguish the colours.
    pub fn icon(self) -> Icon {
        match self {
            Self::Bad => Icon::Fail,
            Self::Warn => Icon::Alert,
            Self::Info => Icon::Clock,
            Self::Plain => Icon::Dot,
            Self::Good => Icon::Ok,
        }
    }
}

macro_rules! icons {
    ($($name:ident: $path:expr,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Icon { $($name,)* }

        const ICON_PATHS: &[&str] = &[$($path,)*];
    };
}

macro_rules! circled {
    ($path:literal) => {
        concat!("M1.8 8a6.2 6.2 0 1 0 12.4 0a6.2 6.2 0 1 0-12.4 0", $path)
    };
}

icons! {
    Alert: "M8 2.2 14.4 13.3H1.6zM8 6.5v3M8 11.4v.1",
    Arrow: "M2.5 8h11M10 4.5 13.5 8 10 11.5",
    Back: "M5.5 3 2.5 6l3 3M2.5 6h7.2a3.6 3.6 0 0 1 0 7.2H6.5",
    Box: "M8 1.8 13.6 5v6L8 14.2 2.4 11V5zM2.6 5.1 8 8.1l5.4-3M8 8.1v6",
    Clock: circled!("M8 4.8V8l2.2 1.4"),
    Copy: "M5.5 5.5h8v8h-8zM10.5 3.2v-.7h-8v8h.7",
    Cross: "m4 4 8 8M12 4l-8 8",
    Disk: "M2.5 4a5.5 2.2 0 1 0 11 0a5.5 2.2 0 1 0-11 0v8a5.5 2.2 0 0 0 11 0V4M2.5 8a5.5 2.2 0 0 0 11 0",
    Dot: "M6 8a2 2 0 1 0 4 0a2 2 0 1 0-4 0M7.3 8a.7.7 0 1 0 1.4 0a.7.7 0 1 0-1.4 0",
    Fail: circled!("M5.9 5.9l4.2 4.2M10.1 5.9l-4.2 4.2"),
    File: "M4 2h5l3 3v9H4zM9 2v3h3",
    Folder: "M2 3.5h4l1.5 1.8H14v7.2H2z",
    Globe: circled!("h12.4M8 1.8a2.5 6.2 0 1 0 0 12.4a2.5 6.2 0 1 0 0-12.4"),
    Home: "M2 2h5v7H2zM9 7h5v7H9zM9 2h5v3H9zM2 11h5v3H2z",
    Key: "M2 8a2.7 2.7 0 1 0 5.4 0a2.7 2.7 0 1 0-5.4 0M7.4 8H14v2.6M11.3 8v2",
    Ok: circled!("M5.4 8.2l1.8 1.8 3.4-3.8"),
    Pause: circled!("M6.5 5.8v4.4M9.5 5.8v4.4"),
    Pulse: "M1.5 8.5h3l2-5.5 3 10 2-4.5h3",
    Search: "M2.5 7a4.5 4.5 0 1 0 9 0a4.5 4.5 0 1 0-9 0M10.5 10.5l3.2 3.2",
    Server: "M2 2.5h12V7H2zM2 9h12v4.5H2zM4.6 4.75h.1M4.6 11.25h.1",
    Shell: "m3 4.5 3.5 3.5L3 11.5M8.5 12H13",
    Switch: "m5 6 3-3 3 3M5 10l3 3 3-3",
    Tick: "m3 8.5 3.3 3.3L13 4.5",
    User: "M5.3 5a2.7 2.7 0 1 0 5.4 0a2.7 2.7 0 1 0-5.4 0M2.8 13.8a5.2 4.2 0 0 1 10.4 0",
}

impl ToHtml for Icon {
    fn append_html_to(&self, output: &mut maud::Output) {
        output
            .push(html! { svg.icon aria-hidden="true" { use href={ "#i" (*self as usize) } {} } });
    }
}

pub fn is_empty(content: &Html) -> bool {
    content.clone().into_string().is_empty()
}

/// Defines the icons that the rest of the page refers to.
pub fn icon_definitions() -> Html {
    html! {
        svg.unseen aria-hidden="true" {
            @for (number, path) in ICON_PATHS.iter().enumerate() {
                symbol id={ "i" (number) } viewBox="0 0 16 16" { path d=(path) {} }
            }
        }
    }
}

/// A state, shown as a colour, a shape and a word.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub tone: Tone,
    pub icon: Icon,
    pub label: String,
}

impl Status {
    pub fn new(tone: Tone, label: impl Into<String>) -> Self {
        Self { tone, icon: tone.icon(), label: label.into() }
    }

    #[must_use]
    pub fn with_icon(self, icon: Icon) -> Self {
        Self { icon, ..self }
    }

    pub fn pill(&self) -> Html {
        html! { span.state.pill.(self.tone.class()) { (self.icon) (self.label) } }
    }
}

impl ToHtml for Status {
    fn append_html_to(&self, output: &mut maud::Output) {
        output.push(html! { span.state.(self.tone.class()) { (self.icon) (self.label) } });
    }
}

/// Renders the heading of a list page, which answers the reader's question, and a line with details.
pub fn title(heading: &str, details: &str) -> Html {
    html! { div.title { div { h1 { (heading) } p { (details) } } } }
}

/// Renders the heading of an object's page.
pub fn object_title(
    path: Html,
    name: &str,
    status: Option<&Status>,
    details: Html,
    buttons: Html,
) -> Html {
    html! {
        div.title {
            div {
                p.path { (path) }
                h1 { (name) }
                @if let Some(status) = status { (status.pill()) }
                p { (details) }
            }
            div.buttons { (buttons) }
        }
    }
}

pub fn card(heading: &str, aside: Html, content: Html) -> Html {
    html! { section.card { header { h2 { (heading) } (aside) } (content) } }
}

/// Renders one item of a `ul.troubles`.
pub fn message_row(tone: Tone, heading: &str, note: &str, text: Html, buttons: Html) -> Html {
    html! {
        li {
            span.badge.(tone.class()) { (tone.icon()) }
            div.what { h2 { (heading) @if !note.is_empty() { " " small { (note) } } } div.text { (text) } }
            div.buttons { (buttons) }
        }
    }
}

pub fn message(tone: Tone, heading: &str, text: Html) -> Html {
    html! { ul.card.troubles { (message_row(tone, heading, "", text, html! {})) } }
}

/// Renders a text of the API, in which commands and names stand between backticks.
pub fn prose(text: &str) -> Html {
    html! { @for (index, piece) in text.split('`').enumerate() { @if index % 2 == 1 { code { (piece) } } @else { (piece) } } }
}

/// Renders the statement with which a long text begins, and shows the advice after it on a click.
pub fn prose_with_details(text: &str) -> Html {
    let is_outside_code =
        |(end, _): &(usize, &str)| text[..*end].matches('`').count().is_multiple_of(2);
    let end =
        text.match_indices("; ").find(is_outside_code).filter(|_| text.len() > SHORT_TEXT_BYTES);
    match end {
        None => prose(&format::sentence(text)),
        Some((end, _)) => html! {
            (prose(&format::sentence(&text[..end]))) " "
            details.more { summary { "More" } (prose(&format::capitalize(&format::sentence(&text[end + 2..])))) }
        },
    }
}

/// Renders a value that may be a password, so that it appears only after a click, and not in a screenshot.
pub fn concealed(value: Html) -> Html {
    html! { details.concealed { summary aria-label="Show or hide the value" {} span { (value) } } }
}

/// Renders the tabs of a page. Each has its address and its label.
pub fn tabs(
    context: &PageContext,
    label: &str,
    tabs: impl IntoIterator<Item = (Url, &'static str)>,
) -> Html {
    html! {
        nav.tabs aria-label=(label) {
            @for (url, text) in tabs {
                a href=(url) aria-current=[(url.segments() == context.url.segments()).then_some("page")] { (text) }
            }
        }
    }
}

/// Renders an error with its code, causes and hint.
pub fn error_text(error: &Error) -> Html {
    html! {
        (prose(&format::sentence(&error.message)))
        @for detail in error.causes.iter().chain(&error.hint).take(6) { " " (prose(&format::capitalize(&format::sentence(detail)))) }
        @if let Some(code) = error.code { " (" (code.as_str()) ")" }
    }
}

/// Renders the error of one region.
pub fn failed_region(subject: &str, error: &Error) -> Html {
    message(Tone::Warn, &format!("Failed to read {subject}"), error_text(error))
}

/// Renders a list that has no items, with a command that creates the first one.
pub fn empty_list(context: &PageContext, text: &str, arguments: &[&str]) -> Html {
    html! { section.card.empty { p { (text) } (command(&context.command_line(arguments))) } }
}

pub fn command(words: &[String]) -> Html {
    html! {
        div.command {
            code { @for (index, word) in words.iter().enumerate() { @if index > 0 { " " } span { (word) } } }
            button type="button" data-copy aria-label="Copy the command" { (Icon::Copy) }
        }
    }
}

pub fn percent(part: u64, whole: u64) -> u64 {
    part.saturating_mul(100).checked_div(whole).unwrap_or(0).min(100)
}

/// Renders a bar for the used and the reserved share, in percent.
pub fn meter(used: u64, reserved: u64) -> Html {
    html! {
        svg.meter.warn[used >= 90] aria-hidden="true" {
            @if reserved > 0 { rect.reserved width={ (reserved) "%" } height="5" rx="2.5" {} }
            rect.used width={ (used) "%" } height="5" rx="2.5" {}
        }
    }
}

/// Renders a table whose last column may have an empty heading, for buttons.
pub fn table(headings: &[&str], rows: Html) -> Html {
    html! {
        table {
            thead { tr { @for heading in headings {
                th scope="col" { @if heading.is_empty() { span.unseen { "Actions" } } @else { (heading) } }
            } } }
            tbody { (rows) }
        }
    }
}

/// Renders a table cell. A phone shows `name` in front of it, instead of the column's heading.
pub fn cell(name: &str, content: impl ToHtml) -> Html {
    html! { td data-name=(name) { (content) } }
}

/// Renders links that set a query parameter to one of several values. The empty value is the default.
pub fn choices(url: &Url, label: &str, parameter: &str, options: &[(&str, &str)]) -> Html {
    html! {
        nav.range aria-label=(label) {
            @for (value, text) in options {
                a href=(url.clone().with("page", "").with(parameter, value))
                    aria-current=[(url.get(parameter) == *value).then_some("true")] { (text) }
            }
        }
    }
}

/// Renders a form for the parameter `q`, which keeps the other parameters.
pub fn search_form(url: &Url, label: &str) -> Html {
    html! {
        form.filter role="search" aria-label=(label) {
            @for (name, value) in url.query().iter().filter(|(name, _)| !["q", "page", "sent"].contains(&name.as_str())) {
                input type="hidden" name=(name) value=(value);
            }
            (Icon::Search)
            input type="search" name="q" value=(url.get("q")) placeholder=(label) aria-label=(label) autocomplete="off";
        }
    }
}

/// Returns whether one of the texts contains the parameter `q`, ignoring case.
pub fn matches_search(url: &Url, texts: &[&str]) -> bool {
    let query = url.get("q").trim().to_lowercase();
    query.is_empty() || texts.iter().any(|text| text.to_lowercase().contains(&query))
}

/// Returns the items of the page that the parameter `page` selects, and the links to the neighbouring pages.
pub fn paginate<'a, T>(url: &Url, items: &'a [T], page_size: usize) -> (&'a [T], Html) {
    let pages = items.len().div_ceil(page_size).max(1);
    let page = url.get("page").parse().unwrap_or(1usize).clamp(1, pages);
    let (start, end) = ((page - 1) * page_size, items.len().min(page * page_size));
    let footer = html! {
        @if items.is_empty() {
            footer { span { "Nothing matches." } }
        } @else if pages > 1 {
            footer {
                span { (start + 1) " to " (end) " of " (items.len()) }
                @if page > 1 { a.button href=(url.clone().with("page", page - 1)) { "Previous" } }
                @if page < pages { a.button href=(url.clone().with("page", page + 1)) { "Next" } }
            }
        }
    };
    (&items[start..end], footer)
}
