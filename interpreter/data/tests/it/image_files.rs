//! GIF, TIFF and BMP against Pillow, and the warning about media that a model does not get.

use rlhf_graph::Elem;
use rlhf_image::{data_uri, reference, store};
use serde_json::json;

use crate::common::{all, loaded, written_by};

#[test]
fn image_files_have_the_pixels_of_pillow() {
    let dir = written_by("RLHF_PYTHON", "image_files.py");
    let references = rlhf_data::glob_files(dir.path(), "*.ppm");
    assert!(references.len() > 70);

    let mut wrong = vec![];
    for reference in references {
        let name = reference.file_stem().unwrap().to_str().unwrap();
        let bytes = std::fs::read(dir.path().join(name)).unwrap();
        let image = store::add(&bytes, name, None);
        assert_eq!(image.has_more_frames, name.starts_with("frames"), "{name}");
        assert!(store::add(&bytes[..bytes.len() / 3], name, None).pixels().is_err(), "a third of {name}");

        match image.pixels() {
            Err(error) if name.starts_with("refused") && error.message.contains("converted to PNG") => {}
            Err(error) => wrong.push(error.message),
            Ok(pixels) => {
                let header = format!("P6\n{} {}\n255\n", pixels.size.width, pixels.size.height);
                if std::fs::read(&reference).unwrap() != [header.as_bytes(), pixels.rgb.as_flattened()].concat() {
                    wrong.push(name.into());
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn image_frames_are_named_and_services_get_the_first_as_png() {
    let dir = written_by("RLHF_PYTHON", "image_files.py");
    let path = dir.path().join("frames.tiff");
    let chat = json!([{"role": "user", "content": [{"type": "image", "image": path}]}]);
    for (cell, elem) in [(json!(path), Elem::Image), (chat, Elem::Chat)] {
        let table = loaded("jsonl", json!({ "scan": cell }).to_string(), &[("scan", elem)]).unwrap();
        all(&table);
        assert!(table.unseen_media(&[0]).unwrap().message.contains("frames.tiff\") has several frames"));
    }

    let image = store::add_received(&std::fs::read(path).unwrap());
    let mut uri = json!(reference::of(image.id));
    data_uri::resolve(&mut uri).unwrap();
    let png = data_uri::decode(uri.as_str().unwrap().strip_prefix("data:image/png;base64,").unwrap()).unwrap();
    assert_eq!(store::add_received(&png).pixels().unwrap(), image.pixels().unwrap());
}

#[test]
fn image_size_is_refused_from_the_header() {
    let dir = written_by("RLHF_PYTHON", "image_files.py");
    for (name, offsets) in [("P.gif", [6, 8]), ("RGB.bmp", [18, 22]), ("L-raw.tiff", [18, 30])] {
        let mut bytes = std::fs::read(dir.path().join(name)).unwrap();
        // The TIFF's only strip grows with it.
        let rows_per_strip = bytes.windows(4).position(|entry| entry == b"\x16\x01\x04\0").map(|at| at + 8);
        for at in offsets.into_iter().chain(rows_per_strip) {
            bytes[at..at + 2].copy_from_slice(&20_000u16.to_le_bytes());
        }

        let message = store::add(&bytes, name, None).size().unwrap_err().message;
        assert!(message.contains("20000 × 20000"), "{message}");
    }
}

#[test]
fn unused_media_columns_are_detected_by_value_not_by_name() {
    for (name, cell, is_media) in [
        ("photo", json!("cats/1.JPG"), true),
        ("link", json!("https://example.com/1.png?size=2"), true),
        ("clips", json!(["1.wav"]), true),
        ("extra", json!({"scan": {"bytes": b"\x89PNG"}}), true),
        ("figure", json!("iVBORw0KGgo".repeat(9)), true),
        ("note", json!("Save it as plot.png"), false),
        ("source", json!("main.py"), false),
        ("images", json!(0), false),
        ("image", json!("python:3.11"), false),
    ] {
        let row = json!({ "answer": "logo.png", name: cell }).to_string();
        let table = loaded("jsonl", &row, &[("answer", Elem::Text)]).unwrap();
        assert_eq!(table.unseen_media(&[0]).is_some(), is_media, "{row}");
    }
}
