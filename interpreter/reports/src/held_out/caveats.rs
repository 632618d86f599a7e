//! The sentences that qualify a run's gain. The terminal and the report show the same ones.

use rlhf_graph::display::number::metric;

use super::terminal::on_one_line;
use super::{CommonResponse, ConstantAnswer, HeldOut};

impl HeldOut {
    /// Each sentence with its label in the terminal.
    pub fn caveats(&self) -> Vec<(&'static str, String)> {
        let mut caveats = Vec::from_iter(self.worse_tasks().map(|sentence| ("worse", sentence)));
        // A model that scores nothing, before and after, has no gain to qualify.
        let has_score = self.leading_gain().is_some_and(|gain| gain.means != [0.0; 2]);
        if let Some(CommonResponse { text, prompts, all_prompts }) = self.common_response.as_ref().filter(|_| has_score)
        {
            let text = on_one_line(text);
            let task = self.tasks.first().map_or(String::new(), |worst| format!("`{}` is ", worst.task));
            caveats.push((
                "baseline",
                format!("{task}no better than a constant answer: {prompts} of {all_prompts} prompts get the same response, \"{text}\""),
            ));
        } else if let Some(ConstantAnswer { text, metric: name, score, model_score }) = &self.constant_answer {
            let verdict = if model_score < score { "lower" } else { "not clearly better" };
            caveats.push((
                "baseline",
                format!(
                    "always answering \"{}\" would score {} in {name}; the model scores {}, which is {verdict}",
                    on_one_line(text),
                    metric(*score),
                    metric(*model_score)
                ),
            ));
        }

        // A task that is worse than before training has been named above.
        if let Some(decline) =
            self.decline.as_ref().filter(|decline| self.tasks.is_empty() || decline.iterations[0] > 0)
        {
            let name = &decline.metric;
            let sentence = match decline.iterations[0] {
                0 => format!("the model was better before training: {name} has changed by {decline}"),
                best => format!(
                    "{name} was best at iteration {best}, with {}, and has since changed by {decline}",
                    metric(decline.means[0])
                ),
            };
            caveats.push(("earlier", sentence));
        }
        caveats
    }
}
