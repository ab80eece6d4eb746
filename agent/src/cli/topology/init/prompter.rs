//! Prompts for the settings not given as flags. After invalid input, prints the error and prompts again.

use std::io::{BufRead, Write};

use ::topology::starter::{NextHopProtocol, StarterNextHop, StarterTopologyOptions, parse_name};
use anyhow::{Result, bail};

use super::{DEFAULT_AGENT_NAME, DEFAULT_MESH_NAME, TopologyInitArguments};

const NEXT_HOP_PROMPT: &str = "Where should metrics be sent?
  Graphite                  graphite.example.net:2003
  STOMP broker              stomp://mq.example.net:61613, or stomp+tls://...
  Prometheus remote write   prometheus+https://metrics.example.net/api/v1/write
Address";

pub(in crate::cli::topology) struct InitPrompter<R, W> {
    input: R,
    output: W,
}

impl<R: BufRead, W: Write> InitPrompter<R, W> {
    pub(super) fn new(input: R, output: W) -> Self {
        Self { input, output }
    }

    pub(super) fn prompt_for_settings(
        &mut self,
        flags: &TopologyInitArguments,
    ) -> Result<StarterTopologyOptions> {
        let next_hop = self.prompt(NEXT_HOP_PROMPT, "127.0.0.1:2003", StarterNextHop::parse)?;

        let mut login = flags.login.clone();
        if login.is_none() && next_hop.protocol != NextHopProtocol::Graphite {
            login = self.prompt_optional("User name for that destination", |text| Ok(text.to_owned()))?;
        }

        let mut consumer_database = flags.consumer.clone();
        if consumer_database.is_none() && next_hop.protocol == NextHopProtocol::Stomp {
            let question = "Graphite address, to run a consumer for the broker on this host";
            consumer_database = self.prompt_optional(question, StarterNextHop::parse_database)?;
        }

        let open = if flags.open {
            true
        } else {
            self.confirm("Allow other hosts to send metrics without authentication?")?
        };
        let agent = match &flags.agent {
            Some(name) => name.clone(),
            None => self.prompt("Name of the agent on this host", DEFAULT_AGENT_NAME, parse_name)?,
        };
        let mesh = match &flags.mesh {
            Some(name) => name.clone(),
            None => self.prompt("Name of the mesh", DEFAULT_MESH_NAME, parse_name)?,
        };

        writeln!(self.output)?;
        let broker_options = flags.broker_options();
        Ok(StarterTopologyOptions {
            mesh,
            agent,
            next_hop,
            login,
            broker_options,
            consumer_database,
            open,
        })
    }

    /// The default is no.
    pub(super) fn confirm(&mut self, question: &str) -> Result<bool> {
        self.prompt(question, "y/N", |response| match &*response.to_ascii_lowercase() {
            "y" | "yes" => Ok(true),
            "n" | "no" | "y/n" => Ok(false),
            _ => Err("answer y or n".to_owned()),
        })
    }

    fn prompt_optional<T>(
        &mut self,
        question: &str,
        parse: fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>> {
        self.prompt(question, "none", |response| match response {
            "none" => Ok(None),
            _ => parse(response).map(Some),
        })
    }

    fn prompt<T>(
        &mut self,
        question: &str,
        default: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<T> {
        let mut question = question;
        loop {
            write!(self.output, "{question} [{default}]: ")?;
            self.output.flush()?;

            let mut line = Vec::new();
            if self.input.read_until(b'\n', &mut line)? == 0 {
                writeln!(self.output)?;
                bail!("unexpected end of input; nothing was written");
            }

            let line = String::from_utf8_lossy(&line);
            let response = match line.trim() {
                "" => default,
                text => text,
            };
            match parse(response) {
                Ok(value) => return Ok(value),
                Err(error) => writeln!(self.output, "  {error}")?,
            }

            // Repeat only the last line of a long prompt.
            question = question.lines().last().unwrap_or(question);
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    fn run_prompts(flags: &[&str], input: &str) -> (Result<StarterTopologyOptions>, String) {
        let matches = TopologyInitArguments::augment_args(Command::new("init").no_binary_name(true))
            .get_matches_from(flags);
        let mut output = Vec::new();
        let settings = InitPrompter::new(input.as_bytes(), &mut output)
            .prompt_for_settings(&TopologyInitArguments::from_arg_matches(&matches).unwrap());
        (settings, String::from_utf8(output).unwrap())
    }

    #[test]
    fn every_question_has_a_default() {
        let settings = run_prompts(&[], "\n\n\n\n").0.unwrap();

        assert_eq!(settings.next_hop.protocol, NextHopProtocol::Graphite);
        assert!(!settings.open);
        assert_eq!(settings.agent, "edge");
    }

    #[test]
    fn invalid_input_repeats_the_prompt_and_a_flag_skips_it() {
        let (settings, output) =
            run_prompts(&["--mesh", "acme"], "amqp://mq\nstomp://mq\nme\ng\nperhaps\nY\nus east\nus-east\n");

        let settings = settings.unwrap();
        assert_eq!(settings.mesh, "acme");
        assert_eq!(settings.agent, "us-east");
        assert_eq!(settings.login.as_deref(), Some("me"));
        assert!(settings.open && settings.consumer_database.is_some());
        assert!(
            output.contains("`us east` is not a valid name") && !output.contains("Name of the mesh"),
            "{output}"
        );
    }

    #[test]
    fn the_end_of_the_input_is_an_error() {
        assert!(run_prompts(&[], "g\n").0.is_err());
    }
}
