//! The menu in the sidebar: groups of links, each with an icon.

pub struct MenuGroup {
    /// Empty for a group without a heading.
    pub heading: &'static str,
    /// The path, title and icon of each page.
    pub links: &'static [(&'static str, &'static str, Icon)],
}

#[derive(Clone, Copy)]
pub enum Icon {
    Bars,
    Buildings,
    Chip,
    Clock,
    Cloud,
    Denied,
    Document,
    Layers,
    People,
    Pulse,
    Servers,
    Sliders,
    Tag,
    Tiles,
    Trend,
}

impl Icon {
    /// An SVG path to stroke, on a grid of 20 by 20.
    pub(super) fn outline(self) -> &'static str {
        match self {
            Self::Bars => "M3 3h14M5 17v-5m5 5V7m5 10v-7",
            Self::Buildings => "M2 17h16M4 17V3h8v14m0-9h4v9M7 7h2m-2 3h2m-2 3h2",
            Self::Chip => "M5 5h10v10H5zM8 2v3m4-3v3M8 15v3m4-3v3M2 8h3m-3 4h3m10-4h3m-3 4h3",
            Self::Clock => "M3 10a7 7 0 1 0 14 0 7 7 0 1 0-14 0m7-4v4l3 2",
            Self::Cloud => "M6 16a4 4 0 0 1-.5-8 4.6 4.6 0 0 1 9 0 4 4 0 0 1-.5 8z",
            Self::Denied => "M3 10a7 7 0 1 0 14 0 7 7 0 1 0-14 0m2-5 10 10",
            Self::Document => "M4 2h8l4 4v12H4zM7 10h6m-6 4h6",
            Self::Layers => "m10 2 7 4-7 4-7-4zM3 10l7 4 7-4M3 14l7 4 7-4",
            Self::People => "M7 6a3 3 0 1 0 6 0 3 3 0 1 0-6 0M4 17a6 5 0 0 1 12 0z",
            Self::Pulse => "M2 10h3l3-6 4 12 3-6h3",
            Self::Servers => "M3 3h14v6H3zM3 12h14v6H3zM6 6h1m-1 9h1",
            Self::Sliders => "M3 5h14M3 10h14M3 15h14M7 3v4m6 1v4m-5 1v4",
            Self::Tag => "M3 3h7l8 8-7 7-8-8zM7 7h.1",
            Self::Tiles => "M3 3h5v7H3zM12 3h5v3h-5zM12 10h5v7h-5zM3 14h5v3H3z",
            Self::Trend => "M3 3v14h14M6 13l3-5 4 3 4-6",
        }
    }
}
