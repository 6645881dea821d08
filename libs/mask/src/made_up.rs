//! Names and addresses that belong to nobody in particular. Random bits choose each.

const FIRST_NAMES: [&str; 48] = [
    "Ada", "Aiko", "Alex", "Amara", "Anna", "Arjun", "Ben", "Carla", "Chen", "Clara", "Dara",
    "David", "Elena", "Emil", "Eva", "Farid", "Felix", "Grace", "Hana", "Hugo", "Ines", "Ivan",
    "Jon", "Julia", "Kofi", "Lars", "Leila", "Leo", "Lucia", "Malik", "Maria", "Mei", "Nadia",
    "Noah", "Olga", "Omar", "Paul", "Priya", "Rosa", "Sam", "Sara", "Sven", "Tariq", "Tess",
    "Tomas", "Vera", "Yusuf", "Zoe",
];
/// Last names and towns are one of these with an ending.
const STEMS: [&str; 32] = [
    "Alder", "Amber", "Ash", "Bay", "Birch", "Black", "Bram", "Brook", "Cedar", "Clay", "Elm",
    "Fair", "Fern", "Fox", "Glen", "Green", "Hart", "Hazel", "High", "Holly", "Lark", "Linden",
    "Maple", "Mill", "North", "Oak", "Pine", "Red", "Rose", "Stone", "West", "Willow",
];
const ENDS_OF_NAMES: [&str; 12] =
    ["by", "croft", "dale", "er", "ley", "low", "man", "more", "son", "well", "wood", "worth"];
const ENDS_OF_TOWNS: [&str; 8] =
    ["bridge", "bury", "field", "ford", "haven", "port", "ton", "ville"];
const STREETS: [&str; 6] = ["Avenue", "Close", "Lane", "Road", "Street", "Way"];

fn pick(words: &[&'static str], bits: u128) -> &'static str {
    words[usize::from(bits as u16) % words.len()]
}

pub fn first_name(bits: u128) -> String {
    pick(&FIRST_NAMES, bits).into()
}

pub fn last_name(bits: u128) -> String {
    [pick(&STEMS, bits >> 16), pick(&ENDS_OF_NAMES, bits >> 32)].concat()
}

pub fn name(bits: u128) -> String {
    format!("{} {}", first_name(bits), last_name(bits))
}

pub fn street(bits: u128) -> String {
    format!("{} {} {}", 1 + (bits >> 32) % 199, pick(&STEMS, bits), pick(&STREETS, bits >> 16))
}

pub fn city(bits: u128) -> String {
    [pick(&STEMS, bits), pick(&ENDS_OF_TOWNS, bits >> 16)].concat()
}
