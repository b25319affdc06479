// Talks to the models in MODELS with Vercel's AI SDK as it comes, and prints what each conversation has given.
import { createAnthropic } from "@ai-sdk/anthropic";
import { openai } from "@ai-sdk/openai";
import { generateText, stepCountIs, streamText, tool } from "ai";
import { z } from "zod";

globalThis.AI_SDK_LOG_WARNINGS = false; // it would print them beside the result
const anthropic = createAnthropic({ baseURL: process.env.OPENAI_BASE_URL });
const providers = { responses: openai, chat: openai.chat, messages: anthropic };
const question = { role: "user", content: "How warm is the cellar" };

async function converse(model, write) {
  const rooms = [];
  const measure = tool({
    inputSchema: z.object({ room: z.enum(["cellar"]) }),
    execute: async ({ room }) => `${rooms.push(room)} degrees`,
  });
  const options = { model, maxOutputTokens: 200, maxRetries: 0, stopWhen: stepCountIs(3) };
  const messages = [question];
  const texts = [];
  for (const tools of [{ measure }, undefined, { measure }]) {
    const result = await write({ ...options, messages, tools });
    texts.push(await result.text);
    messages.push(...(await result.response).messages, question);
  }
  return { texts, rooms };
}

const found = {};
for (const name of process.env.MODELS.split(",")) {
  for (const [api, provider] of Object.entries(providers)) {
    for (const [way, write] of Object.entries({ generateText, streamText })) {
      found[`${name} ${api} ${way}`] = await converse(provider(name), write).catch(String);
    }
  }
}
console.log(JSON.stringify(found));
