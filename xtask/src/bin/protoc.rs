//! A minimal `protoc` replacement that compiles proto files to a file descriptor set for
//! `prost-build`. It lets crates with build scripts that call `protoc` build without it installed
//! (`PROTOC=target/debug/protoc`).

use std::path::PathBuf;
use std::process::ExitCode;

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("protoc (protox): {e}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), Box<dyn std::error::Error>> {
    let (mut includes, mut files, mut out) = (Vec::new(), Vec::new(), None);
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        match arg.as_str() {
            // These `protoc` flags need no handling: the descriptor set always includes imports and
            // source info.
            "--include_imports"
            | "--include_source_info"
            | "--experimental_allow_proto3_optional" => {}
            "-I" | "--proto_path" => {
                includes.push(PathBuf::from(args.next().ok_or("-I needs a directory")?))
            }
            "-o" => out = Some(PathBuf::from(args.next().ok_or("-o needs a file")?)),
            "--version" => {
                println!("libprotoc 29.0");
                return Ok(());
            }
            other if other.starts_with('-') => {
                return Err(format!("{other} is not supported").into());
            }
            file => files.push(PathBuf::from(file)),
        }
    }
    let out = out.ok_or("-o is missing")?;
    let set = protox::Compiler::new(includes)?
        .include_imports(true)
        .include_source_info(true)
        .open_files(files)?
        .encode_file_descriptor_set();
    std::fs::write(out, set)?;
    Ok(())
}
