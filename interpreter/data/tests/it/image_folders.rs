//! Image folders and Parquet's images, against `datasets`.

use rlhf_data::huggingface::dataset_files;
use rlhf_data::{Column, Extent, data_files, load, media, read, read_files};
use rlhf_graph::{Data, Elem};
use rlhf_image::{reference, store};
use serde_json::{Map, Value as Json, json};

use crate::common::{all, declared, written_by};

type Rows = Vec<Map<String, Json>>;

fn with_widths(cell: &Json) -> Json {
    match (cell, reference::images_in(cell).first()) {
        (Json::Array(items), _) => items.iter().map(with_widths).collect(),
        (_, Some(id)) => json!({ "width": store::get(*id).unwrap().size().unwrap().width }),
        _ => cell.clone(),
    }
}

#[test]
fn slow_image_folders_have_the_rows_of_datasets() {
    let dir = written_by("RLHF_LONG_PYTHON", "image_folders.py");
    let dir = dir.path();
    let splits: Vec<(String, String, Rows)> =
        serde_json::from_slice(&std::fs::read(dir.join("rows.json")).unwrap()).unwrap();
    assert_eq!(splits.len(), 12);

    for (folder, split, rows) in splits {
        let elem = |cell: &Json| match cell {
            Json::Object(_) => Elem::Image,
            Json::Array(_) => Elem::ImageList,
            _ => Elem::Json,
        };
        let columns = Vec::from_iter(rows[0].iter().map(|(name, cell)| (name.as_str(), elem(cell))));
        let data = Data { split: Some(split), ..declared("hf", &folder, &columns) };
        let head = read_files(&data_files(&data, dir).unwrap(), Extent::Head).unwrap();
        assert_eq!(head.rows[0].object.len(), columns.len(), "{folder}");

        for ((name, _), column) in columns.iter().zip(all(&load(&data, dir, dir).unwrap())) {
            let Column::Json(cells) = column else { panic!("every column is JSON") };
            let expected = Vec::from_iter(rows.iter().map(|row| row[*name].clone()));
            assert_eq!(Vec::from_iter(cells.iter().map(|cell| with_widths(cell))), expected, "{name} of {folder}");
        }
    }

    for name in ["media-feature", "media-list", "media-path", "media-bytes", "text"] {
        let data = declared("parquet", name, &[("question", Elem::Text)]);
        let head = read(&data, &dir.join(format!("{name}.parquet")), Extent::Head).unwrap();
        assert_eq!(media::check(&data, head.rows.iter()).is_some(), name != "text", "{name}");
    }
}

#[test]
fn image_folders_select_their_images_for_download() {
    for (names, expected) in [
        ("train/metadata.csv train/x/1.png test/metadata.csv test/2.png logo.png", "train/metadata.csv train/x/1.png"),
        ("train/cat/1.png test/ant/2.png test/ant/3.png", "test/ant/3.png train/cat/1.png"),
        ("rows.jsonl logo.png plot.png notes.xlsx", "rows.jsonl"),
        ("train.xlsx ~$my-train.xlsx test.xlsx", "train.xlsx"),
    ] {
        let names = Vec::from_iter(names.split(' ').map(String::from));
        assert_eq!(dataset_files::select(&declared("hf", "set", &[]), &names, &|_| None).unwrap().join(" "), expected);
    }
}

#[test]
fn image_folders_give_file_names_and_labels_as_text() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for class in ["cat", "dog"] {
        std::fs::create_dir(dir.join(class)).unwrap();
        std::fs::write(dir.join(class).join("1.png"), "").unwrap();
    }
    let texts = |name| {
        let data = declared("hf", ".", &[(name, Elem::Text), ("image", Elem::Image)]);
        load(&data, dir, dir).unwrap().take(&[0], &[0]).unwrap()
    };
    assert_eq!(texts("label"), [Column::Text(vec![Some("cat".into())])]);

    std::fs::write(dir.join("metadata.csv"), "file_name\ndog/1.png\n").unwrap();
    assert_eq!(texts("file_name"), [Column::Text(vec![Some("dog/1.png".into())])]);
}
