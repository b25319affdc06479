// The types that the web UI's JSDoc comments use, besides the generated namespace Api.

type WithoutQuery<Path> = Path extends `${infer Before}?${string}` ? Before : Path;
type Absolute<Path> = Path extends `/${string}` ? Path : `/${Path & string}`;

/** What a route answers, by the table in routes.py. */
type Answer<Method extends string, Path> = Api.ByRoute<`${Method} ${Absolute<WithoutQuery<Path>>}`>;

/** What a site answers to a question. */
type AnswerTo<Question> = Question extends keyof Api.ByQuestion ? Api.ByQuestion[Question] : unknown;

/** A line of the answer when many sites are asked. */
type AnswerLine<Question> = Omit<Api.SiteLine, "answer"> & { answer?: AnswerTo<Question> };

/** An answer, or the error that was caught in its place. */
type OrError<T> = Partial<T> & { error?: any };

/** What each view gets. The top of page.js describes all members; these are the ones through which answers enter. */
interface Site {
  get<Path extends string>(path: Path): Promise<Answer<"GET", Path>>;
  post<Path extends string>(path: Path, body?: object): Promise<Answer<"POST", Path>>;
  follow<Path extends string>(path: Path, handler: (answer: Answer<"GET", Path>, error: any) => unknown): () => void;
  ask<Question extends string>(name: string, question: Question, given?: object): Promise<AnswerTo<Question>>;
  askAll<Question extends string>(
    names: string[],
    question: Question,
    given: object,
    goesOn: (count: number) => boolean,
  ): Promise<{ answers: AnswerTo<Question>[]; missing: [string, any][] }>;
  statistics(asked: object): Promise<Answer<"POST", "/1/statistics">>;
  attempt<Result>(action: () => Promise<Result>): Promise<Result>;
  [other: string]: any;
}

interface Column<Row> {
  title: string;
  value: (row: Row) => any;
  show?: (row: Row) => any;
  numeric?: boolean;
}

/** The argument of `table` in elements.js. */
interface TableOptions<Row> {
  caption: string;
  columns: Column<Row>[];
  key: (row: Row) => unknown;
  open?: (row: Row) => unknown;
  sortBy?: number;
  empty?: string | HTMLElement;
}

/** Its result. A variable of this type gives the rows their type in all columns. */
interface Table<Row> {
  element: any;
  update: (rows: Row[], isAsked?: boolean) => void;
}

/** The keys of `T` whose values are numbers, for a function that takes the name of a key. */
type NumberKey<T> = { [Key in keyof T]-?: T[Key] extends number ? Key : never }[keyof T];
